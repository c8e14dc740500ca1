/*
 * The parser of a place: the instructions for reading one range of a file. dwd/codec/places.py writes the format.
 *
 * A parsed place points into its encoding, which must outlive it.
 */
#pragma once

#include "bytes.h"

enum {
    FRAME_BYTES = 64 * KIB,
    FRAMES_MAX = 128,
    SOURCES_MAX = 32,
    SHARD_IDENTITY_BYTES = 34, /* the segment's digest, k, and the shard's index */
    TICKET_BYTES_MAX = 16 * KIB,
};

enum source_kind { SOURCE_HOLE, SOURCE_SHARD, SOURCE_BUCKET_CACHE, SOURCE_DISK_CACHE, SOURCE_NODE };

/* A range of stored bytes. */
struct source {
    enum source_kind kind;
    uint64_t lane;
    uint64_t offset;
    uint32_t length;
    uint32_t number;    /* a node's port, or the stored length of a segment in the bucket cache */
    const char *name;   /* a path or a host */
    struct bytes proof; /* a shard's identity, the seed of the bucket cache's checksums, or a ticket */
};

/* How the stored bytes were compressed and encrypted. */
struct frames {
    uint32_t length;      /* of their data; 0 if the stored bytes are the data */
    uint32_t skipped;     /* the data that precedes the place */
    uint8_t counter_at;   /* the byte of the nonce that counts the frames */
    struct bytes key;     /* empty if they are not encrypted */
    struct bytes nonce;   /* of the first frame */
    struct bytes context; /* authenticated with each frame */
    struct bytes sizes;   /* 16 bits a frame: its compressed size, or 0; empty if none is compressed */
};

/* There is one source, unless the place is a single frame that spans several shards. */
struct place {
    uint32_t length;
    struct frames frames;
    size_t source_count;
    struct source sources[SOURCES_MAX];
};

/* Returns false unless the encoding is complete and all of its lengths agree. */
bool parse_place(struct bytes encoded, struct place *place);

size_t frame_data_length(const struct frames *frames, size_t index);
size_t frame_compressed_length(const struct frames *frames, size_t index);
size_t frame_stored_length(const struct frames *frames, size_t index);

/* Returns where a frame starts in the stored bytes. The index may be the number of frames. */
size_t frame_offset(const struct frames *frames, size_t index);
