#include "cipher.h"

#include <openssl/err.h>
#include <string.h>

EVP_CIPHER_CTX *cipher_new(void)
{
    EVP_CIPHER_CTX *cipher = EVP_CIPHER_CTX_new();
    if (cipher != NULL && EVP_DecryptInit_ex(cipher, EVP_aes_256_gcm(), NULL, NULL, NULL) == 1) {
        return cipher;
    }
    EVP_CIPHER_CTX_free(cipher);
    ERR_clear_error();
    return NULL;
}

bool cipher_open(EVP_CIPHER_CTX *cipher, const uint8_t *key, const uint8_t *nonce, struct bytes context,
                 struct bytes sealed, uint8_t *target)
{
    if (sealed.length <= TAG_BYTES) {
        return false;
    }
    const int length = (int)(sealed.length - TAG_BYTES);
    uint8_t tag[TAG_BYTES];
    memcpy(tag, sealed.data + length, TAG_BYTES);
    int written;
    const bool is_authentic =
        EVP_DecryptInit_ex(cipher, NULL, NULL, key, nonce) == 1 &&
        (context.length == 0 || EVP_DecryptUpdate(cipher, NULL, &written, context.data, (int)context.length) == 1) &&
        EVP_DecryptUpdate(cipher, target, &written, sealed.data, length) == 1 &&
        EVP_CIPHER_CTX_ctrl(cipher, EVP_CTRL_AEAD_SET_TAG, TAG_BYTES, tag) == 1 &&
        EVP_DecryptFinal_ex(cipher, target + written, &written) == 1;
    if (!is_authentic) {
        ERR_clear_error();
    }
    return is_authentic;
}
