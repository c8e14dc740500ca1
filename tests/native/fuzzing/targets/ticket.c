/* The input is a range, and the contents of a ticket, which is sealed here with the server's key. */
#include <endian.h>
#include <stdlib.h>
#include <string.h>

#include "harness.h"
#include "read_protocol.h"

/* `ticket` starts with its nonce. */
static void seal(struct bytes contents, uint8_t *ticket)
{
    EVP_CIPHER_CTX *cipher = EVP_CIPHER_CTX_new();
    uint8_t *body = ticket + NONCE_BYTES, *tag = body + contents.length;
    int written;
    const bool is_sealed = EVP_EncryptInit_ex(cipher, EVP_aes_256_gcm(), NULL, (uint8_t[KEY_BYTES]){0}, ticket) &&
                           EVP_EncryptUpdate(cipher, body, &written, contents.data, contents.length) &&
                           EVP_EncryptFinal_ex(cipher, tag, &written) &&
                           EVP_CIPHER_CTX_ctrl(cipher, EVP_CTRL_AEAD_GET_TAG, TAG_BYTES, tag);
    assert(is_sealed);
    EVP_CIPHER_CTX_free(cipher);
}

bool run_input(struct parser input)
{
    const size_t offset = take_integer(&input, 4), length = take_integer(&input, 4);
    const size_t ticket_length = NONCE_BYTES + input.rest.length + TAG_BYTES;
    const struct read_request request = {READ_MAGIC, htole32(offset), htole32(length), htole32(ticket_length), 0};
    uint8_t *incoming = memcpy(calloc(1, sizeof request + ticket_length), &request, sizeof request);
    seal(input.rest, incoming + sizeof request);
    const double began = monotonic_now();
    const uint64_t served = serve((struct bytes){incoming, sizeof request + ticket_length}, (struct bytes){0});
    free(incoming);
    const uint64_t deadline_ms = take_integer(&input, 8), granted = take_integer(&input, 4);
    assert(served == 0 || (served == length && offset + length <= granted && began < deadline_ms / 1000.0));
    return served > 0;
}
