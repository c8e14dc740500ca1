#include "ticket.h"

#include "clock.h"

static const double MS_PER_S = 1000;

bool open_ticket(EVP_CIPHER_CTX *cipher, const struct ticket_keys *keys, struct bytes holder, struct bytes ticket,
                 uint8_t *opened, struct place *place)
{
    struct parser sealed = {ticket, false};
    const struct bytes nonce = take_bytes(&sealed, NONCE_BYTES);
    if (sealed.is_short || ticket.length > TICKET_BYTES_MAX ||
        !(cipher_open(cipher, keys->keys[0], nonce.data, holder, sealed.rest, opened) ||
          cipher_open(cipher, keys->keys[1], nonce.data, holder, sealed.rest, opened))) {
        return false;
    }
    struct parser contents = {{opened, sealed.rest.length - TAG_BYTES}, false};
    return monotonic_now() < take_integer(&contents, 8) / MS_PER_S && parse_place(contents.rest, place);
}
