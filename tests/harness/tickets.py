"""A client of ticketed reads that sends whatever it is told to."""

import math
import struct

OK, REFUSED = 0, 1


def ticket_of(place):
    """Return the length, the host, the port and the ticket of a place that a node reads."""
    length, sources, frames, kind, port, host_bytes = struct.unpack_from("<IBIB20xIH", place)
    assert (sources, frames, kind) == (1, 0, 4), "the place is a ticket, and has no key or path"
    return length, place[36 : 35 + host_bytes].decode(), port, place[38 + host_bytes :]


def present(connection, ticket, offset, length):
    """Return the data, or else the status."""
    connection.send([struct.pack("<4sIIIQ", b"dwr1", offset, length, len(ticket), 0), ticket], math.inf)
    status = int.from_bytes(connection.receive(4, math.inf), "little")
    return connection.receive(length, math.inf) if status == OK else status


def assert_exact(connection, ticket, data):
    """Assert that a ticket yields this data, and that no other range and no altered ticket yields anything."""
    end = len(data)
    assert present(connection, ticket, 0, end) == data
    for offset, length in ((0, end + 1), (end, 1), (1, end), (2**32 - 1, 2), (1, 2**32 - 1), (0, 0)):
        assert present(connection, ticket, offset, length) == REFUSED
    for at in range(0, len(ticket), 7):
        assert present(connection, ticket[:at] + bytes([ticket[at] ^ 1]) + ticket[at + 1 :], 0, 1) == REFUSED
        assert present(connection, ticket[:at], 0, 1) == REFUSED
