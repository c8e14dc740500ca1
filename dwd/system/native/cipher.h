/* Decryption with OpenSSL's AES-256-GCM. */
#pragma once

#include <openssl/evp.h>

#include "bytes.h"

enum { KEY_BYTES = 32, NONCE_BYTES = 12, TAG_BYTES = 16 };

/* Returns a cipher for one thread at a time, or NULL. The caller frees it with EVP_CIPHER_CTX_free(). */
EVP_CIPHER_CTX *cipher_new(void);

/* Decrypts a message that ends with its tag. If it is not authentic, the result is false and `target` is garbage. */
bool cipher_open(EVP_CIPHER_CTX *cipher, const uint8_t *key, const uint8_t *nonce, struct bytes context,
                 struct bytes sealed, uint8_t *target);
