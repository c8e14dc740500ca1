#include "node_sources.h"

#include <endian.h>
#include <errno.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "clock.h"
#include "read_protocol.h"

enum { NODES_MAX = 4096, IDLE_LINKS_MAX = 256 };

struct link {
    struct link *next;
    struct connection *connection;
    uint64_t generation;
    double returned_at;
};

/* `next`, `port` and `host` never change. The pool's mutex protects the rest. */
struct node {
    struct node *next;
    struct link *idle; /* the most recently used first */
    int error;         /* with which its reads are refused, or 0 */
    bool is_wanted;
    uint32_t port;
    char host[];
};

static void free_link(struct link *link)
{
    connection_free(link->connection);
    free(link);
}

/* The caller holds the mutex. */
static void trim_node(struct node_pool *pool, struct node *node, double since)
{
    for (struct link **position = &node->idle, *link; (link = *position) != NULL;) {
        if (link->returned_at > since) {
            position = &link->next;
        } else {
            *position = link->next;
            pool->idle_count--;
            free_link(link);
        }
    }
}

void node_pool_init(struct node_pool *pool)
{
    *pool = (struct node_pool){.mutex = PTHREAD_MUTEX_INITIALIZER};
}

void node_pool_destroy(struct node_pool *pool)
{
    node_pool_trim(pool, INFINITY);
    for (struct node *node = pool->nodes, *next; node != NULL; node = next) {
        next = node->next;
        free(node);
    }
    SSL_CTX_free(pool->context);
}

void node_pool_set_context(struct node_pool *pool, SSL_CTX *context)
{
    pthread_mutex_lock(&pool->mutex);
    if (context != pool->context) {
        SSL_CTX_up_ref(context);
        SSL_CTX_free(pool->context);
        pool->context = context;
        pool->generation++;
        for (struct node *node = pool->nodes; node != NULL; node = node->next) {
            node->error = node->error == EKEYREJECTED ? 0 : node->error;
            trim_node(pool, node, INFINITY);
        }
    }
    pthread_mutex_unlock(&pool->mutex);
}

void node_pool_trim(struct node_pool *pool, double since)
{
    pthread_mutex_lock(&pool->mutex);
    for (struct node *node = pool->nodes; node != NULL; node = node->next) {
        trim_node(pool, node, since);
    }
    pthread_mutex_unlock(&pool->mutex);
}

/* The caller holds the mutex. */
static struct node *find_or_add(struct node_pool *pool, const struct source *source)
{
    struct node *node = pool->nodes;
    while (node != NULL && (node->port != source->number || strcmp(node->host, source->name) != 0)) {
        node = node->next;
    }
    const size_t host_bytes = strlen(source->name) + 1;
    if (node == NULL && pool->node_count < NODES_MAX && (node = calloc(1, sizeof *node + host_bytes)) != NULL) {
        memcpy(node->host, source->name, host_bytes);
        node->port = source->number;
        node->next = pool->nodes;
        pool->nodes = node;
        pool->node_count++;
    }
    return node;
}

/* Finds the node, and takes an idle link to it if there is one. */
static int take_idle(struct node_pool *pool, const struct source *source, struct node **found, struct link **link)
{
    pthread_mutex_lock(&pool->mutex);
    struct node *node = *found = pool->context == NULL ? NULL : find_or_add(pool, source);
    int error = node == NULL ? EHOSTDOWN : 0;
    *link = node == NULL ? NULL : node->idle;
    if (*link != NULL) {
        node->idle = (*link)->next;
        pool->idle_count--;
    } else if (node != NULL && (error = node->error) != 0) {
        node->is_wanted = true;
    }
    pthread_mutex_unlock(&pool->mutex);
    return error;
}

/* If the link has failed, the node's idle links probably have too. */
static void return_link(struct node_pool *pool, struct node *node, struct link *link, bool has_failed)
{
    pthread_mutex_lock(&pool->mutex);
    if (has_failed) {
        trim_node(pool, node, INFINITY);
    } else if (link->generation == pool->generation && pool->idle_count < IDLE_LINKS_MAX) {
        link->returned_at = monotonic_now();
        link->next = node->idle;
        node->idle = link;
        pool->idle_count++;
        link = NULL;
    }
    pthread_mutex_unlock(&pool->mutex);
    if (link != NULL) {
        free_link(link);
    }
}

static void record_attempt(struct node_pool *pool, struct node *node, int error)
{
    const bool is_refusal = error == EKEYREJECTED || error == EPROTO || error == ECONNRESET || error == EPIPE;
    pthread_mutex_lock(&pool->mutex);
    node->error = error == 0 ? 0 : is_refusal ? EKEYREJECTED : EHOSTDOWN;
    pthread_mutex_unlock(&pool->mutex);
}

static int dial(struct node_pool *pool, struct node *node, double deadline, struct link **result)
{
    struct link *link = malloc(sizeof *link);
    if (link == NULL) {
        return ENOMEM;
    }
    pthread_mutex_lock(&pool->mutex);
    SSL_CTX *context = pool->context;
    SSL_CTX_up_ref(context);
    link->generation = pool->generation;
    pthread_mutex_unlock(&pool->mutex);
    const int error = connection_dial(context, node->host, (int)node->port, deadline, &link->connection);
    SSL_CTX_free(context);
    record_attempt(pool, node, error);
    if (error) {
        free(link);
    } else {
        *result = link;
    }
    return error;
}

void node_pool_redial(struct node_pool *pool, double timeout_s)
{
    pthread_mutex_lock(&pool->mutex);
    for (struct node *node = pool->nodes; node != NULL; node = node->next) {
        if (node->error && node->is_wanted) {
            node->is_wanted = false;
            pthread_mutex_unlock(&pool->mutex);
            struct link *link;
            if (dial(pool, node, monotonic_now() + timeout_s, &link) == 0) {
                return_link(pool, node, link, false);
            }
            pthread_mutex_lock(&pool->mutex);
        }
    }
    pthread_mutex_unlock(&pool->mutex);
}

static int exchange(struct connection *connection, const struct source *source, size_t offset, size_t length,
                    uint8_t *buffer, double deadline, uint32_t *status)
{
    struct read_request request = {READ_MAGIC, htole32(offset), htole32(length), htole32(source->proof.length), 0};
    const struct iovec parts[] = {{&request, sizeof request}, {(void *)source->proof.data, source->proof.length}};
    int error = connection_send(connection, parts, 2, deadline);
    if (!error) {
        error = connection_receive(connection, status, sizeof *status, deadline);
        *status = le32toh(*status);
    }
    return error || *status != READ_OK ? error : connection_receive(connection, buffer, length, deadline);
}

static int error_of(uint32_t status)
{
    static const int errors[] = {[READ_REFUSED] = EKEYEXPIRED, [READ_NOT_CACHED] = ENODATA, [READ_BUSY] = EBUSY};
    return status < READ_FAILED ? errors[status] : EREMOTEIO;
}

int read_from_node(struct node_pool *pool, const struct source *source, size_t offset, size_t length, uint8_t *buffer,
                   double deadline)
{
    struct link *link;
    struct node *node;
    int error = take_idle(pool, source, &node, &link);
    if (error) {
        return error;
    }
    uint32_t status = READ_FAILED;
    error = ENOTCONN;
    if (link != NULL) {
        error = exchange(link->connection, source, offset, length, buffer, deadline, &status);
        return_link(pool, node, link, error != 0);
    }
    if (error && error != ETIMEDOUT && (error = dial(pool, node, deadline, &link)) == 0) {
        error = exchange(link->connection, source, offset, length, buffer, deadline, &status);
        return_link(pool, node, link, error != 0);
        /* A node refuses a certificate only after the client's handshake. A timeout may be the fault of one disk. */
        record_attempt(pool, node, error == ETIMEDOUT ? 0 : error);
    }
    return error ? error : error_of(status);
}
