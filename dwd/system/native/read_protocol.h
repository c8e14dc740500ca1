/*
 * A read on a data connection. Integers are little-endian.
 *
 * The request is followed by its ticket. The reply is a 32-bit status, followed by the data if that is READ_OK.
 */
#pragma once

#include <stdint.h>

#define READ_MAGIC {'d', 'w', 'r', '1'}

/* As long as the header of any other frame (dwd/codec/frame.py), which has another magic. */
struct read_request {
    char magic[4];
    uint32_t offset; /* within the ticket's range */
    uint32_t length;
    uint32_t ticket_length;
    uint64_t reserved; /* zero */
};

enum read_status { READ_OK, READ_REFUSED, READ_NOT_CACHED, READ_BUSY, READ_FAILED };
