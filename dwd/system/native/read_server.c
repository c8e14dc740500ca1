#include "read_server.h"

#include <endian.h>
#include <errno.h>
#include <string.h>

void read_server_init(struct read_server *server, struct place_reader *reader, const uint8_t *key)
{
    *server = (struct read_server){.reader = place_reader_share(reader), .mutex = PTHREAD_MUTEX_INITIALIZER};
    memcpy(server->keys.keys[0], key, KEY_BYTES);
    memcpy(server->keys.keys[1], key, KEY_BYTES);
}

void read_server_destroy(struct read_server *server)
{
    place_reader_release(server->reader);
}

void read_server_rotate_key(struct read_server *server, const uint8_t *key)
{
    pthread_mutex_lock(&server->mutex);
    memcpy(server->keys.keys[1], server->keys.keys[0], KEY_BYTES);
    memcpy(server->keys.keys[0], key, KEY_BYTES);
    pthread_mutex_unlock(&server->mutex);
}

static enum read_status read_ticket(struct read_server *server, const struct read *read, struct bytes holder,
                                    const struct read_request *request, struct bytes ticket, const uint8_t **data)
{
    pthread_mutex_lock(&server->mutex);
    const struct ticket_keys keys = server->keys;
    pthread_mutex_unlock(&server->mutex);
    uint8_t opened[TICKET_BYTES_MAX];
    struct place place;
    if (!open_ticket(read->workspace->cipher, &keys, holder, ticket, opened, &place)) {
        return READ_REFUSED;
    }
    const size_t offset = le32toh(request->offset), length = le32toh(request->length);
    switch (read_place(read, &place, offset, length, read->workspace->output, data)) {
    case 0:
        return READ_OK;
    case ERANGE:
        return READ_REFUSED;
    case EBUSY:
        return READ_BUSY;
    default:
        return place.sources[0].kind == SOURCE_BUCKET_CACHE ? READ_NOT_CACHED : READ_FAILED;
    }
}

static int serve_read(struct read_server *server, struct connection *connection, struct bytes holder,
                      const struct read_request *request)
{
    uint8_t received[TICKET_BYTES_MAX];
    const struct bytes ticket = {received, le32toh(request->ticket_length)};
    if (ticket.length > sizeof received || request->reserved != 0) {
        return EPROTO;
    }
    int error = connection_receive(connection, received, ticket.length, monotonic_now() + server->reader->timeout_s);
    if (error) {
        return error;
    }
    struct read read;
    const uint8_t *data = NULL;
    const enum read_status status =
        begin_read(server->reader, &read) ? READ_BUSY : read_ticket(server, &read, holder, request, ticket, &data);
    uint32_t encoded = htole32(status);
    const struct iovec parts[] = {{&encoded, sizeof encoded}, {(void *)data, le32toh(request->length)}};
    server->bytes_served += status == READ_OK ? parts[1].iov_len : 0;
    server->refusals += status == READ_REFUSED;
    error = connection_send(connection, parts, status == READ_OK ? 2 : 1, monotonic_now() + server->reader->timeout_s);
    end_read(&read);
    return error;
}

int serve_reads(struct read_server *server, struct connection *connection, struct bytes holder, double idle_s,
                struct read_request *request)
{
    static const char magic[] = READ_MAGIC;
    int error;
    do {
        error = connection_receive(connection, request, sizeof *request, monotonic_now() + idle_s);
    } while (!error && memcmp(request->magic, magic, sizeof magic) == 0 &&
             (error = serve_read(server, connection, holder, request)) == 0);
    return error;
}
