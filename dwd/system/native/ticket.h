/* The check of a ticket: a place and a deadline, sealed for one holder (dwd/codec/places.py). */
#pragma once

#include "cipher.h"
#include "place.h"

/* A node's current key, and the one that it replaced. */
struct ticket_keys {
    uint8_t keys[2][KEY_BYTES];
};

/*
 * Returns false unless the ticket is authentic, is the holder's, and has not expired. The place points into `opened`,
 * which has TICKET_BYTES_MAX.
 */
bool open_ticket(EVP_CIPHER_CTX *cipher, const struct ticket_keys *keys, struct bytes holder, struct bytes ticket,
                 uint8_t *opened, struct place *place);
