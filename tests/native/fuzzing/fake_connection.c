/* Takes the place of connection.c. It discards what is sent, and receives the bytes of set_incoming(). */
#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "harness.h"

struct connection {
    struct parser incoming;
};

static struct bytes next_incoming;

void set_incoming(struct bytes incoming)
{
    next_incoming = incoming;
}

int connection_dial(SSL_CTX *context, const char *host, int port, double deadline, struct connection **result)
{
    *result = malloc(sizeof **result);
    (*result)->incoming = (struct parser){next_incoming, false};
    return 0;
}

int connection_send(struct connection *connection, const struct iovec *parts, int count, double deadline)
{
    for (int i = 0; i < count; i++) {
        assert_accessible(parts[i].iov_base, parts[i].iov_len);
    }
    return 0;
}

int connection_receive(struct connection *connection, void *buffer, size_t length, double deadline)
{
    assert_accessible(buffer, length);
    const struct bytes received = take_bytes(&connection->incoming, length);
    memcpy(buffer, received.data, received.length);
    return connection->incoming.is_short ? ECONNRESET : 0;
}

void connection_free(struct connection *connection)
{
    free(connection);
}
