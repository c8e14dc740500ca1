/*
 * The TCP socket of a data connection.
 *
 * Deadlines are those of clock.h, or INFINITY. Functions return 0 or a positive errno, and keep no pointer to the
 * caller's buffers. The caller closes the descriptor.
 */
#pragma once

#include <stddef.h>

struct tcp {
    int descriptor;
    double receive_timeout; /* the value of SO_RCVTIMEO in seconds, or 0 */
};

/* Tries each address of the host. The deadline does not cover the lookup of a host name. */
int tcp_connect(const char *host, int port, double deadline, int *descriptor);

/* Makes a connected socket blocking, and sets the options that tune() sets in tls_stream.py. */
int tcp_tune(int descriptor);

int tcp_send(const struct tcp *tcp, const char *data, size_t length, double deadline);

/* Receives at least one byte, usually with one system call. The end of the stream is ECONNRESET. */
int tcp_receive(struct tcp *tcp, char *buffer, size_t capacity, double deadline, size_t *count);
