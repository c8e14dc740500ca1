/* The function through which dwfs/fuse/request_table.c offers the kernel's requests to kernel_reads.c. */
#pragma once

#include <stdbool.h>
#include <stddef.h>

#define READ_OFFER_CAPSULE "dwd.system.native.read_offer"

/* The contents of the capsule, valid while it lives. */
struct read_offer {
    /* Returns true if the caller must not answer the request, which is copied. Needs no GIL, and does no I/O. */
    bool (*offer)(struct read_offer *self, const void *request, size_t length);
};
