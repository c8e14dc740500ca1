"""The commands and the expiry of the trash (ADR 71)."""
