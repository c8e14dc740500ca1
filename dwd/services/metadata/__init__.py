"""The metadata service: proposes commands, locally or through the leader, and serves queries."""
