/*
 * The buffers of one read, and their bounded pool.
 *
 * A thread owns a workspace from workspace_take() to workspace_return(), even if its disk hangs and another thread
 * answers the read. A workspace still holds the data of earlier reads.
 */
#pragma once

#include <zstd.h>

#include "cipher.h"
#include "clock.h"
#include "place.h"

enum {
    READ_BYTES_MAX = MIB,
    SMALL_READ_BYTES_MAX = 2 * FRAME_BYTES,          /* a program usually waits for such a read, so it has priority */
    STORED_BYTES = READ_BYTES_MAX + 4 * FRAME_BYTES, /* widened to whole frames, and then to whole blocks */
};

struct workspace {
    uint8_t *stored;     /* STORED_BYTES, aligned for direct I/O */
    uint8_t *output;     /* READ_BYTES_MAX */
    uint8_t *joined;     /* a stored frame that spans shards */
    uint8_t *compressed; /* a frame after decryption */
    uint8_t *frame;      /* the data of a frame of which only a part is wanted */
    EVP_CIPHER_CTX *cipher;
    ZSTD_DCtx *decompressor; /* created on first use */
    struct workspace *next;
    double returned_at;
};

struct workspace_pool {
    pthread_mutex_t mutex;
    pthread_cond_t returned;
    struct workspace *idle; /* the most recently used first */
    int available;
};

void workspace_pool_init(struct workspace_pool *pool, int limit);
void workspace_pool_destroy(struct workspace_pool *pool);

/* Frees the workspaces that have been idle since a time. */
void workspace_pool_trim(struct workspace_pool *pool, double since);

/* Returns NULL if none is available by the deadline. */
struct workspace *workspace_take(struct workspace_pool *pool, double deadline);
void workspace_return(struct workspace_pool *pool, struct workspace *workspace);
