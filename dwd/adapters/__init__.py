"""Drivers that implement the interfaces in `dwd.ports` with real disks, databases, sockets and clocks.

An OSError never leaves this package. It is converted to a Fault, or to the Refusal that the port specifies, with a
message that says what failed, where, and what to do. Calls block unless documented otherwise; services run them in
threads.
"""
