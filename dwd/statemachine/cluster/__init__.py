"""State machine rules for nodes, bricks and the certificate authority."""
