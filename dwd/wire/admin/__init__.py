"""The admin protocol, with one module per command group."""
