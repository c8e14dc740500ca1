#include "shard_header.h"

#include <stdlib.h>
#include <string.h>

#include "checksum.h"

enum {
    INDEX_AT = 40,
    K_AT = 41,
    LENGTH_AT = 52,
    BLOCK_BYTES_AT = 56,
    DIGEST_AT = 60,
    DIGEST_BYTES = 32,
    RESERVED_AT = DIGEST_AT + DIGEST_BYTES,
    SEAL_AT = PAGE_BYTES - sizeof(uint64_t),
    TABLE_AT = SEAL_AT - SHARD_BLOCKS_MAX * sizeof(uint64_t),
};

static const uint8_t PRELUDE[16] = {'D', 'W', 'S', 'H', 'A', 'R', 'D', 0, 1}; /* the magic, version 1 and no flags */
static const uint8_t RESERVED[TABLE_AT - RESERVED_AT] = {0};

bool parse_shard_header(const uint8_t *page, struct shard_header *header)
{
    memcpy(header->identity, page + DIGEST_AT, DIGEST_BYTES);
    header->identity[DIGEST_BYTES] = page[K_AT];
    header->identity[DIGEST_BYTES + 1] = page[INDEX_AT];
    header->length = load_integer(page + LENGTH_AT, 4);
    header->block_bytes = load_integer(page + BLOCK_BYTES_AT, 4);
    header->streamed = 0;
    memcpy(header->checksums, page + TABLE_AT, sizeof header->checksums);
    return checksum(page, SEAL_AT, 0) == load_integer(page + SEAL_AT, 8) &&
           memcmp(page, PRELUDE, sizeof PRELUDE) == 0 && memcmp(page + RESERVED_AT, RESERVED, sizeof RESERVED) == 0 &&
           header->block_bytes != 0 && header->block_bytes % PAGE_BYTES == 0 && header->block_bytes <= FRAME_BYTES &&
           header->length <= header->block_bytes * SHARD_BLOCKS_MAX;
}

void header_cache_init(struct header_cache *cache)
{
    memset(cache->sets, 0, sizeof cache->sets);
    pthread_mutex_init(&cache->mutex, NULL);
}

void header_cache_destroy(struct header_cache *cache)
{
    for (size_t set = 0; set < HEADER_SETS; set++) {
        for (size_t way = 0; way < HEADER_WAYS; way++) {
            free(cache->sets[set][way]);
        }
    }
}

static struct shard_header **set_of(struct header_cache *cache, const uint8_t *identity)
{
    return cache->sets[checksum(identity, SHARD_IDENTITY_BYTES, 0) % HEADER_SETS];
}

static struct shard_header *find_in(struct shard_header **set, const uint8_t *identity)
{
    for (size_t way = 0; way < HEADER_WAYS && set[way] != NULL; way++) {
        if (memcmp(set[way]->identity, identity, SHARD_IDENTITY_BYTES) == 0) {
            return set[way];
        }
    }
    return NULL;
}

bool header_cache_find(struct header_cache *cache, const uint8_t *identity, size_t streamed,
                       struct shard_header *header)
{
    pthread_mutex_lock(&cache->mutex);
    struct shard_header *cached = find_in(set_of(cache, identity), identity);
    if (cached != NULL) {
        *header = *cached;
        cached->streamed += streamed;
    }
    pthread_mutex_unlock(&cache->mutex);
    return cached != NULL;
}

void header_cache_add(struct header_cache *cache, const struct shard_header *header, size_t streamed)
{
    struct shard_header **set = set_of(cache, header->identity);
    pthread_mutex_lock(&cache->mutex);
    struct shard_header *cached = find_in(set, header->identity);
    if (cached == NULL && (cached = realloc(set[HEADER_WAYS - 1], sizeof *cached)) != NULL) {
        memmove(set + 1, set, (HEADER_WAYS - 1) * sizeof *set);
        set[0] = cached;
        *cached = *header;
    }
    if (cached != NULL) {
        cached->streamed += streamed;
    }
    pthread_mutex_unlock(&cache->mutex);
}
