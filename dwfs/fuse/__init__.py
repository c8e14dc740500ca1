"""The pyfuse3 handlers, errno mapping and interrupts."""
