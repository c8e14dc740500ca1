/*
 * A data connection: mutual TLS 1.3 with blocking calls. One thread uses it at a time.
 *
 * Deadlines are those of clock.h. Functions that return int return 0 or a positive errno, and after an error the
 * connection can only be freed. No function keeps a pointer to the caller's buffers. A deadline may be INFINITY.
 *
 * EKEYREJECTED means that one side refused the other's certificate, and EPROTO is any other failure of TLS. A client
 * learns that it was refused only from its first send or receive.
 */
#pragma once

#include <openssl/ssl.h>
#include <stdbool.h>
#include <stdint.h>
#include <sys/uio.h>

struct connection;

struct traffic {
    uint64_t sent, received; /* bytes before encryption */
};

/* Connects to a node's peer port, sends the preamble and completes the handshake. The caller frees the result. */
int connection_dial(SSL_CTX *context, const char *host, int port, double deadline, struct connection **result);

/* Takes over a socket whose preamble has been read, even on failure. It does not block: the handshake comes next. */
int connection_adopt(SSL_CTX *context, int descriptor, struct connection **result);
int connection_handshake(struct connection *connection, double deadline);

/* Sends all the parts, in as few records and system calls as their size allows. */
int connection_send(struct connection *connection, const struct iovec *parts, int count, double deadline);

/* Fills the whole buffer. The end of the stream is ECONNRESET. */
int connection_receive(struct connection *connection, void *buffer, size_t length, double deadline);

/* Returns how many bytes are decrypted and not yet received. */
size_t connection_pending(const struct connection *connection);

/* Returns whether the peer has neither disconnected nor sent anything that is still unread. */
bool connection_is_quiet(const struct connection *connection);

/* Returns the peer's certificate, which the connection owns, or NULL before the handshake. */
const X509 *connection_peer(const struct connection *connection);

/* Describes the error that this thread was last given. The text is static. */
const char *connection_strerror(int error);

/* Any thread may call these two until connection_free(). An interruption fails every wait and every send. */
struct traffic connection_traffic(const struct connection *connection);
void connection_interrupt(const struct connection *connection);

/* Closes the socket. Accepts NULL. */
void connection_free(struct connection *connection);
