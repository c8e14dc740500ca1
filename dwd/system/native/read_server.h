/* The server of the reads on a node's data connections. Each connection's own thread runs it. */
#pragma once

#include "place_reader.h"
#include "read_protocol.h"
#include "ticket.h"

struct read_server {
    struct place_reader *reader;
    pthread_mutex_t mutex; /* protects the keys */
    struct ticket_keys keys;
    _Atomic uint64_t bytes_served, refusals;
};

/* Takes a reference to the reader, and copies the key. */
void read_server_init(struct read_server *server, struct place_reader *reader, const uint8_t *key);
void read_server_destroy(struct read_server *server);

/* The tickets of the present key stay valid until the next call. */
void read_server_rotate_key(struct read_server *server, const uint8_t *key);

/*
 * Answers reads until another kind of frame begins, and then returns 0 with that frame's header in `request`. Returns
 * an errno if the connection fails, is idle for too long, or breaks the protocol.
 */
int serve_reads(struct read_server *server, struct connection *connection, struct bytes holder, double idle_s,
                struct read_request *request);
