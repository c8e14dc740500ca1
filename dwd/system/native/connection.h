/*
 * A data connection: mutual TLS 1.3 with blocking calls. One thread uses it at a time.
 *
 * Deadlines are those of clock.h. Functions that return int return 0 or a positive errno, and after an error the
 * connection can only be freed. No function keeps a pointer to the caller's buffers.
 */
#pragma once

#include <openssl/ssl.h>
#include <stdbool.h>
#include <sys/uio.h>

struct connection;

/* Connects to a node's peer port, sends the preamble and completes the handshake. The caller frees the result. */
int connection_dial(SSL_CTX *context, const char *host, int port, double deadline, struct connection **result);

/* Sends all the parts, in as few records and system calls as their size allows. */
int connection_send(struct connection *connection, const struct iovec *parts, int count, double deadline);

/* Fills the whole buffer. The end of the stream is ECONNRESET. */
int connection_receive(struct connection *connection, void *buffer, size_t length, double deadline);

void connection_free(struct connection *connection);
