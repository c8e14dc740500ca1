/*
 * The reader of places, which the threads of a mount, a gateway or a daemon share.
 *
 * It is freed with its last reference, so a thread that a disk holds may outlive the Python object.
 */
#pragma once

#include <stdatomic.h>

#include "lanes.h"
#include "node_sources.h"
#include "shard_header.h"
#include "workspace.h"

struct place_reader {
    atomic_int references;
    int reads_max;
    double timeout_s; /* for the waits of one read, except those for a local disk, which cannot be ended */
    struct workspace_pool workspaces;
    struct lanes lanes;
    struct header_cache headers;
    struct node_pool nodes;
};

/* What a thread holds between begin_read() and end_read(). */
struct read {
    struct place_reader *reader;
    struct workspace *workspace;
    double deadline;
};

/* Returns a reader with one reference, or NULL. */
struct place_reader *place_reader_new(int reads_max, int lane_width, double stall_s, double timeout_s);
struct place_reader *place_reader_share(struct place_reader *reader);
void place_reader_release(struct place_reader *reader);

/* Returns 0 or EBUSY. The caller calls end_read() in both cases. */
int begin_read(struct place_reader *reader, struct read *read);
void end_read(struct read *read);

/*
 * Reads and verifies up to READ_BYTES_MAX of a place. `data` then points to `target`, or to the workspace's `stored` if
 * that saves a copy. Returns 0, an errno of the source, EBUSY if its lane has no capacity, or ERANGE.
 */
int read_place(const struct read *read, const struct place *place, size_t offset, size_t length, uint8_t *target,
               const uint8_t **data);
