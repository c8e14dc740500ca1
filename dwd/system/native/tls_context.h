/* The TLS settings of data connections: version 1.3, AES-GCM, a certificate on both sides, and no resumption. */
#pragma once

#include <openssl/ssl.h>
#include <stdbool.h>

/*
 * Builds a context from PEM text, which it does not keep. A client accepts only a node's certificate, and a server any
 * client certificate of the authorities. Returns NULL with the cause in OpenSSL's error queue. The caller frees the
 * result with SSL_CTX_free().
 */
SSL_CTX *tls_context_new(const char *authorities, const char *certificate, const char *key, bool is_server);
