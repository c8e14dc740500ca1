"""Pure parts of the gateway: parsers, signatures and permission rules."""
