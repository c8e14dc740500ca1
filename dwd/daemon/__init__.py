"""Configuration, startup and wiring: connects drivers to services."""
