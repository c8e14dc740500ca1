/*
 * The file handles whose reads Python allows native threads to answer, with their extent maps and their counters.
 *
 * The caller serializes all calls. A pointer to a grant or a map is valid only until the next call that changes the
 * table. Times are those of CLOCK_BOOTTIME, like the terms of leases.
 */
#pragma once

#include "extent_map.h"

enum { WINDOW_BYTES = 64 * MIB, GRANT_BUCKETS = 256, WINDOW_BUCKETS = 64 };

struct window {
    struct window *next;
    uint64_t index;
    struct extent_map *map;
    double until;
    bool is_used; /* since the last collection */
};

/* The reads of a handle since the last collection. */
struct usage {
    uint64_t reads, bytes;  /* that were answered */
    uint64_t regular_reads; /* as far from the previous read as that was from its predecessor */
    uint64_t peak_bytes;    /* the most that were in progress at once */
    double seconds;
};

struct grant {
    struct grant *next;
    uint64_t handle;
    uint64_t serial; /* differs from that of any withdrawn grant */
    uint64_t size;
    double until;
    uint64_t last_offset, last_stride, pending_bytes;
    struct usage usage;
    struct window *windows[WINDOW_BUCKETS];
};

struct grants {
    struct grant *buckets[GRANT_BUCKETS];
    uint64_t last_serial;
};

double boot_now(void);

struct grant *find_grant(struct grants *grants, uint64_t handle);

/* Adds a grant or extends it. Returns false if memory is short. */
bool put_grant(struct grants *grants, uint64_t handle, uint64_t size, double until);
void remove_grant(struct grants *grants, uint64_t handle);
void remove_all_grants(struct grants *grants);

/* Takes a reference to the map, or removes the window if that is NULL. Returns false if memory is short. */
bool put_window(struct grant *grant, uint64_t index, struct extent_map *map, double until);

/* Returns the unexpired map that covers a range within one window, and marks the window as used, or returns NULL. */
struct extent_map *use_window(struct grant *grant, uint64_t offset, size_t length, double now);

/* Records the start of a read in the counters. */
void count_request(struct grant *grant, uint64_t offset, size_t length);

/* Returns the number of used windows, at most `capacity`, and their indexes. Clears their marks. */
size_t collect_windows(struct grant *grant, uint64_t *indexes, size_t capacity);
