/*
 * Reads from other nodes, and the pool of their data connections.
 *
 * A thread owns a connection for one request. A node that could not be dialed is refused at once until
 * node_pool_redial() reaches it, so no read waits twice for a node that is silent or behind a firewall.
 */
#pragma once

#include <pthread.h>

#include "connection.h"
#include "place.h"

struct node;

struct node_pool {
    pthread_mutex_t mutex;
    SSL_CTX *context;
    uint64_t generation; /* counts the contexts */
    struct node *nodes;  /* none is removed before the pool is destroyed */
    int node_count, idle_count;
};

void node_pool_init(struct node_pool *pool);
void node_pool_destroy(struct node_pool *pool);

/* Takes a reference to the context. The connections of an earlier one are not used again. */
void node_pool_set_context(struct node_pool *pool, SSL_CTX *context);

/* Closes the connections that have been idle since a time. */
void node_pool_trim(struct node_pool *pool, double since);

/* Dials each unreachable node that a read has wanted since the last call. */
void node_pool_redial(struct node_pool *pool, double timeout_s);

/*
 * Fills `buffer`. Returns 0, the errno of the connection, or:
 *
 *   EHOSTDOWN     the node could not be dialed earlier
 *   EKEYREJECTED  TLS has failed, now or earlier, so a certificate may need renewal
 *   EKEYEXPIRED   the node does not accept the ticket
 *   ENODATA       its bucket cache lacks the range
 *   EBUSY         it has no capacity for the read
 *   EREMOTEIO     it could not read the data
 */
int read_from_node(struct node_pool *pool, const struct source *source, size_t offset, size_t length, uint8_t *buffer,
                   double deadline);
