/*
 * The limit on concurrent reads of each brick or cache, which a place names as its lane.
 *
 * A hung disk holds only the threads in its lane. Large reads may fill half of a lane, so small ones do not queue
 * behind read-ahead.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

#include "clock.h"

enum { LANE_BUCKETS = 256, LANES_MAX = 8192 };

/* What a lane has done since the last collection. */
struct lane_report {
    uint64_t id, reads, bytes;
    double seconds;
    int error; /* of the latest read that failed, or ETIMEDOUT while the lane is stalled */
};

struct lane;

struct lanes {
    pthread_mutex_t mutex;
    struct lane *buckets[LANE_BUCKETS];
    int count, width;
    double stall_s; /* a lane that completes no read for this long refuses further ones */
};

void lanes_init(struct lanes *lanes, int width, double stall_s);
void lanes_destroy(struct lanes *lanes);

/* Waits for capacity, and returns the lane, or NULL if it is avoided or stalled or the deadline passes. */
struct lane *lane_enter(struct lanes *lanes, uint64_t id, bool is_small, double deadline);
void lane_leave(struct lanes *lanes, struct lane *lane, size_t bytes, double began, int error);

/* Refuses a lane's reads until a time. */
void lane_avoid(struct lanes *lanes, uint64_t id, double until);

/* Fills an array of LANES_MAX reports for the lanes that were used, and returns their number. Forgets idle lanes. */
size_t lanes_collect(struct lanes *lanes, struct lane_report *reports);
