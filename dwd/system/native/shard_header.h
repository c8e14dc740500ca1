/*
 * The parser of shard headers (dwd/codec/shard_header.py), and a cache of them.
 *
 * A shard's identity determines its contents, so a cached header is valid for any file, and is never invalidated.
 */
#pragma once

#include <pthread.h>

#include "place.h"

enum { SHARD_BLOCKS_MAX = 256, HEADER_SETS = 2048, HEADER_WAYS = 4 };

struct shard_header {
    uint8_t identity[SHARD_IDENTITY_BYTES];
    uint32_t length; /* of the body */
    uint32_t block_bytes;
    uint64_t streamed; /* the bytes of large reads while the header was cached */
    uint8_t checksums[SHARD_BLOCKS_MAX * sizeof(uint64_t)];
};

/* Returns false if the page of PAGE_BYTES is damaged, or of a newer format. */
bool parse_shard_header(const uint8_t *page, struct shard_header *header);

/* Headers are copied in and out. */
struct header_cache {
    pthread_mutex_t mutex;
    struct shard_header *sets[HEADER_SETS][HEADER_WAYS]; /* the newest first */
};

void header_cache_init(struct header_cache *cache);
void header_cache_destroy(struct header_cache *cache);

/* Both add `streamed` to the cached header, but not to the caller's. */
bool header_cache_find(struct header_cache *cache, const uint8_t *identity, size_t streamed,
                       struct shard_header *header);
void header_cache_add(struct header_cache *cache, const struct shard_header *header, size_t streamed);
