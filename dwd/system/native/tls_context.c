#include "tls_context.h"

#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <string.h>

static const char SUITES[] = "TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384";
static const char GROUPS[] = "P-256:P-384";

/* Matches dwfs://VOLUME/node/NUMBER. Each volume has its own authorities, so the volume needs no check. */
static bool is_node_uri(const ASN1_IA5STRING *uri)
{
    static const char scheme[] = "dwfs://", kind[] = "/node/";
    const size_t volume_digits = 32, kind_offset = strlen(scheme) + volume_digits;
    const unsigned char *text = ASN1_STRING_get0_data(uri);
    return (size_t)ASN1_STRING_length(uri) > kind_offset + strlen(kind) && !memcmp(text, scheme, strlen(scheme)) &&
           !memcmp(text + kind_offset, kind, strlen(kind));
}

static bool is_node(const X509 *certificate)
{
    GENERAL_NAMES *names = X509_get_ext_d2i(certificate, NID_subject_alt_name, NULL, NULL);
    const GENERAL_NAME *name = sk_GENERAL_NAME_num(names) == 1 ? sk_GENERAL_NAME_value(names, 0) : NULL;
    const bool matches = name && name->type == GEN_URI && is_node_uri(name->d.uniformResourceIdentifier);
    GENERAL_NAMES_free(names);
    return matches;
}

/* The authority also certifies metrics servers, which must not pass as nodes. */
static int verify_server(int is_valid, X509_STORE_CTX *chain)
{
    if (is_valid && X509_STORE_CTX_get_error_depth(chain) == 0 && !is_node(X509_STORE_CTX_get_current_cert(chain))) {
        X509_STORE_CTX_set_error(chain, X509_V_ERR_INVALID_PURPOSE);
        return 0;
    }
    return is_valid;
}

static bool trust(SSL_CTX *context, const char *pem)
{
    BIO *text = BIO_new_mem_buf(pem, -1);
    STACK_OF(X509_INFO) *entries = text ? PEM_X509_INFO_read_bio(text, NULL, NULL, "") : NULL;
    bool is_done = sk_X509_INFO_num(entries) > 0;
    for (int i = 0; is_done && i < sk_X509_INFO_num(entries); i++) {
        is_done = X509_STORE_add_cert(SSL_CTX_get_cert_store(context), sk_X509_INFO_value(entries, i)->x509);
    }
    sk_X509_INFO_pop_free(entries, X509_INFO_free);
    BIO_free(text);
    return is_done;
}

static bool use_certificate(SSL_CTX *context, const char *pem)
{
    BIO *text = BIO_new_mem_buf(pem, -1);
    X509 *certificate = text ? PEM_read_bio_X509(text, NULL, NULL, "") : NULL;
    const bool is_done = certificate && SSL_CTX_use_certificate(context, certificate);
    X509_free(certificate);
    BIO_free(text);
    return is_done;
}

static bool use_key(SSL_CTX *context, const char *pem)
{
    BIO *text = BIO_new_mem_buf(pem, -1);
    EVP_PKEY *key = text ? PEM_read_bio_PrivateKey(text, NULL, NULL, "") : NULL; /* "" prevents a password prompt */
    const bool is_done = key && SSL_CTX_use_PrivateKey(context, key) && SSL_CTX_check_private_key(context);
    EVP_PKEY_free(key);
    BIO_free(text);
    return is_done;
}

SSL_CTX *tls_context_new(const char *authorities, const char *certificate, const char *key, bool is_server)
{
    ERR_clear_error();
    SSL_CTX *context = SSL_CTX_new(is_server ? TLS_server_method() : TLS_client_method());
    if (!context) {
        return NULL;
    }
    SSL_CTX_set_verify(context, SSL_VERIFY_PEER | SSL_VERIFY_FAIL_IF_NO_PEER_CERT, is_server ? NULL : verify_server);
    SSL_CTX_set_options(context, SSL_OP_NO_TICKET | SSL_OP_CIPHER_SERVER_PREFERENCE);
    SSL_CTX_set_session_cache_mode(context, SSL_SESS_CACHE_OFF);
    SSL_CTX_set_mode(context, SSL_MODE_NO_AUTO_CHAIN);
    if (SSL_CTX_set_min_proto_version(context, TLS1_3_VERSION) && SSL_CTX_set_ciphersuites(context, SUITES) &&
        SSL_CTX_set1_groups_list(context, GROUPS) && SSL_CTX_set_num_tickets(context, 0) &&
        trust(context, authorities) && use_certificate(context, certificate) && use_key(context, key)) {
        return context;
    }
    SSL_CTX_free(context);
    return NULL;
}
