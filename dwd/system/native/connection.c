#include "connection.h"

#include <errno.h>
#include <openssl/err.h>
#include <poll.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "tcp.h"

enum {
    RECORD_BYTES = SSL3_RT_MAX_PLAIN_LENGTH,
    SEALED_RECORD_BYTES = RECORD_BYTES + 22, /* with header, content type and tag */
    BATCH_BYTES = 15 * SEALED_RECORD_BYTES,  /* moved by one system call; stays in the processor's cache */
    RECORDS_PER_KEY = 1 << 23,               /* RFC 8446, section 5.5, allows 2^24.5 */
};

/* Names a group that cannot exist, so a release without data connections disconnects. */
static const char PREAMBLE[] = "dwg1\xff\xff\xff\xff";

struct connection {
    struct tcp tcp;
    SSL *ssl;
    double deadline;  /* of the call in progress */
    int socket_error; /* which OpenSSL cannot pass on */
    size_t records;   /* sent with the current key */
    _Atomic uint64_t sent, received;

    /* The batches exist only during large transfers. Without memory for one, each record takes a system call. */
    char *output_batch, *input_batch;
    size_t output_length;
    const char *unread; /* in input_batch or input */
    size_t unread_length;
    char input[SEALED_RECORD_BYTES];
};

static _Thread_local const char *tls_reason;
static BIO_METHOD *batching_method;

static size_t smaller(size_t a, size_t b)
{
    return a < b ? a : b;
}

static int flush_output(struct connection *connection)
{
    const size_t length = connection->output_length;
    connection->output_length = 0;
    return tcp_send(&connection->tcp, connection->output_batch, length, connection->deadline);
}

static int write_records(BIO *bio, const char *data, size_t length, size_t *count)
{
    struct connection *connection = BIO_get_data(bio);
    int error = connection->output_length + length > BATCH_BYTES ? flush_output(connection) : 0;
    if (!error && connection->output_batch && length <= BATCH_BYTES) {
        memcpy(connection->output_batch + connection->output_length, data, length);
        connection->output_length += length;
    } else if (!error) {
        error = tcp_send(&connection->tcp, data, length, connection->deadline);
    }
    if (error) {
        connection->socket_error = error;
    }
    *count = error ? 0 : length;
    return !error;
}

static int read_records(BIO *bio, char *data, size_t length, size_t *count)
{
    struct connection *connection = BIO_get_data(bio);
    *count = 0;
    if (!connection->unread_length) {
        char *space = connection->input_batch ? connection->input_batch : connection->input;
        const size_t capacity = connection->input_batch ? BATCH_BYTES : sizeof connection->input;
        const int error =
            tcp_receive(&connection->tcp, space, capacity, connection->deadline, &connection->unread_length);
        if (error) {
            connection->socket_error = error;
            return 0;
        }
        connection->unread = space;
    }
    *count = smaller(length, connection->unread_length);
    memcpy(data, connection->unread, *count);
    connection->unread += *count;
    connection->unread_length -= *count;
    return 1;
}

static long control(BIO *bio, int command, long number, void *pointer)
{
    return command == BIO_CTRL_FLUSH;
}

static void define_batching_method(void)
{
    batching_method = BIO_meth_new(BIO_get_new_index() | BIO_TYPE_SOURCE_SINK, "data connection");
    if (batching_method) {
        BIO_meth_set_write_ex(batching_method, write_records);
        BIO_meth_set_read_ex(batching_method, read_records);
        BIO_meth_set_ctrl(batching_method, control);
    }
}

/* Returns the errno for an OpenSSL call that failed, and empties the thread's error queue. */
static int failure_of(const struct connection *connection)
{
    const unsigned long code = ERR_peek_last_error();
    const long verdict = SSL_get_verify_result(connection->ssl);
    ERR_clear_error();
    if (verdict != X509_V_OK) {
        tls_reason = X509_verify_cert_error_string(verdict);
        return EKEYREJECTED;
    }
    if (connection->socket_error || !code) {
        return connection->socket_error ? connection->socket_error : ECONNRESET;
    }
    tls_reason = ERR_reason_error_string(code);
    switch (ERR_GET_REASON(code)) {
    case SSL_R_PEER_DID_NOT_RETURN_A_CERTIFICATE:
    case SSL_R_SSLV3_ALERT_BAD_CERTIFICATE:
    case SSL_R_SSLV3_ALERT_CERTIFICATE_EXPIRED:
    case SSL_R_SSLV3_ALERT_CERTIFICATE_UNKNOWN:
    case SSL_R_SSLV3_ALERT_UNSUPPORTED_CERTIFICATE:
    case SSL_R_TLSV1_ALERT_DECRYPT_ERROR:
    case SSL_R_TLSV1_ALERT_UNKNOWN_CA:
        return EKEYREJECTED;
    default:
        return EPROTO;
    }
}

const char *connection_strerror(int error)
{
    return (error == EKEYREJECTED || error == EPROTO) && tls_reason ? tls_reason : strerror(error);
}

static int attach_tls(struct connection *connection, SSL_CTX *context)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, define_batching_method);
    connection->ssl = SSL_new(context);
    BIO *bio = connection->ssl && batching_method ? BIO_new(batching_method) : NULL;
    if (!bio) {
        ERR_clear_error();
        return ENOMEM;
    }
    BIO_set_data(bio, connection);
    BIO_set_init(bio, 1);
    SSL_set_bio(connection->ssl, bio, bio);
    return 0;
}

int connection_adopt(SSL_CTX *context, int descriptor, struct connection **result)
{
    struct connection *connection = calloc(1, sizeof *connection);
    if (!connection) {
        close(descriptor);
        return ENOMEM;
    }
    connection->tcp.descriptor = descriptor;
    int error = tcp_tune(descriptor);
    if (error || (error = attach_tls(connection, context))) {
        connection_free(connection);
        return error;
    }
    *result = connection;
    return 0;
}

int connection_handshake(struct connection *connection, double deadline)
{
    SSL *ssl = connection->ssl;
    connection->deadline = deadline;
    return (SSL_is_server(ssl) ? SSL_accept(ssl) : SSL_connect(ssl)) == 1 ? 0 : failure_of(connection);
}

int connection_dial(SSL_CTX *context, const char *host, int port, double deadline, struct connection **result)
{
    int descriptor;
    struct connection *connection;
    int error = tcp_connect(host, port, deadline, &descriptor);
    if (error || (error = connection_adopt(context, descriptor, &connection))) {
        return error;
    }
    error = tcp_send(&connection->tcp, PREAMBLE, strlen(PREAMBLE), deadline);
    if (error || (error = connection_handshake(connection, deadline))) {
        connection_free(connection);
        return error;
    }
    *result = connection;
    return 0;
}

static bool seal_record(struct connection *connection, const char *data, size_t length)
{
    if (++connection->records == RECORDS_PER_KEY) {
        connection->records = 0;
        if (!SSL_key_update(connection->ssl, SSL_KEY_UPDATE_NOT_REQUESTED)) {
            return false;
        }
    }
    return SSL_write(connection->ssl, data, (int)length) > 0;
}

/* Cuts the parts into full records. Only a record that spans parts is copied. */
static bool seal_parts(struct connection *connection, const struct iovec *parts, int count)
{
    char joined[RECORD_BYTES];
    size_t filled = 0;
    for (int i = 0; i < count; i++) {
        for (size_t offset = 0, taken; offset < parts[i].iov_len; offset += taken) {
            const char *record = (const char *)parts[i].iov_base + offset;
            taken = smaller(parts[i].iov_len - offset, RECORD_BYTES - filled);
            if (taken < RECORD_BYTES) {
                memcpy(joined + filled, record, taken);
                record = joined;
            }
            filled = (filled + taken) % RECORD_BYTES;
            if (!filled && !seal_record(connection, record, RECORD_BYTES)) {
                return false;
            }
        }
    }
    return !filled || seal_record(connection, joined, filled);
}

/* A server that refuses a certificate sends an alert and disconnects, which can fail the client's first send. */
static int cause_of_reset(struct connection *connection, int error)
{
    char byte;
    connection->socket_error = 0;
    return connection_receive(connection, &byte, 1, 0) == EKEYREJECTED ? EKEYREJECTED : error;
}

int connection_send(struct connection *connection, const struct iovec *parts, int count, double deadline)
{
    size_t length = 0;
    for (int i = 0; i < count; i++) {
        length += parts[i].iov_len;
    }
    connection->deadline = deadline;
    connection->output_batch = length > RECORD_BYTES ? malloc(BATCH_BYTES) : NULL;
    const int error = seal_parts(connection, parts, count) ? flush_output(connection) : failure_of(connection);
    free(connection->output_batch);
    connection->output_batch = NULL;
    connection->output_length = 0;
    connection->sent += error ? 0 : length;
    return error == EPIPE || error == ECONNRESET ? cause_of_reset(connection, error) : error;
}

int connection_receive(struct connection *connection, void *buffer, size_t length, double deadline)
{
    connection->deadline = deadline;
    if (length > RECORD_BYTES && !connection->input_batch) {
        connection->input_batch = malloc(BATCH_BYTES);
    }
    for (size_t filled = 0, count; filled < length; filled += count) {
        if (!SSL_read_ex(connection->ssl, (char *)buffer + filled, length - filled, &count)) {
            return failure_of(connection);
        }
    }
    if (!connection->unread_length) {
        free(connection->input_batch);
        connection->input_batch = NULL;
    }
    connection->received += length;
    return 0;
}

bool connection_is_quiet(const struct connection *connection)
{
    struct pollfd watched = {connection->tcp.descriptor, POLLIN, 0};
    return !connection->unread_length && !SSL_pending(connection->ssl) && poll(&watched, 1, 0) == 0;
}

size_t connection_pending(const struct connection *connection)
{
    return (size_t)SSL_pending(connection->ssl);
}

const X509 *connection_peer(const struct connection *connection)
{
    return SSL_get0_peer_certificate(connection->ssl);
}

struct traffic connection_traffic(const struct connection *connection)
{
    return (struct traffic){connection->sent, connection->received};
}

void connection_interrupt(const struct connection *connection)
{
    shutdown(connection->tcp.descriptor, SHUT_RDWR);
}

void connection_free(struct connection *connection)
{
    if (connection) {
        SSL_free(connection->ssl);
        close(connection->tcp.descriptor);
        free(connection->input_batch);
        free(connection);
    }
}
