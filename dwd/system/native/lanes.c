#include "lanes.h"

#include <errno.h>
#include <stdlib.h>

struct lane {
    struct lane *next;
    pthread_cond_t left;
    int running, waiting;
    double progressed_at, avoided_until;
    struct lane_report report;
};

void lanes_init(struct lanes *lanes, int width, double stall_s)
{
    *lanes = (struct lanes){.mutex = PTHREAD_MUTEX_INITIALIZER, .width = width, .stall_s = stall_s};
}

static void remove_lane(struct lanes *lanes, struct lane **link)
{
    struct lane *lane = *link;
    *link = lane->next;
    lanes->count--;
    pthread_cond_destroy(&lane->left);
    free(lane);
}

void lanes_destroy(struct lanes *lanes)
{
    for (size_t i = 0; i < LANE_BUCKETS; i++) {
        while (lanes->buckets[i] != NULL) {
            remove_lane(lanes, &lanes->buckets[i]);
        }
    }
}

static struct lane *find_or_add(struct lanes *lanes, uint64_t id)
{
    struct lane **link = &lanes->buckets[id % LANE_BUCKETS];
    while (*link != NULL && (*link)->report.id != id) {
        link = &(*link)->next;
    }
    if (*link == NULL && lanes->count < LANES_MAX && (*link = calloc(1, sizeof **link)) != NULL) {
        (*link)->report.id = id;
        init_condition(&(*link)->left);
        lanes->count++;
    }
    return *link;
}

static bool is_stalled(const struct lanes *lanes, const struct lane *lane, double now)
{
    return lane->running > 0 && now >= lane->progressed_at + lanes->stall_s;
}

static bool wait_for_capacity(struct lanes *lanes, struct lane *lane, int width, double deadline)
{
    for (;;) {
        const double now = monotonic_now(), stalls_at = lane->progressed_at + lanes->stall_s;
        if (now >= deadline || now < lane->avoided_until || is_stalled(lanes, lane, now)) {
            return false;
        }
        if (lane->running < width) {
            return true;
        }
        lane->waiting++;
        wait_until(&lane->left, &lanes->mutex, deadline < stalls_at ? deadline : stalls_at);
        lane->waiting--;
    }
}

struct lane *lane_enter(struct lanes *lanes, uint64_t id, bool is_small, double deadline)
{
    pthread_mutex_lock(&lanes->mutex);
    struct lane *lane = find_or_add(lanes, id);
    const bool has_capacity =
        lane && wait_for_capacity(lanes, lane, is_small ? lanes->width : lanes->width / 2, deadline);
    if (has_capacity && lane->running++ == 0) {
        lane->progressed_at = monotonic_now();
    }
    pthread_mutex_unlock(&lanes->mutex);
    return has_capacity ? lane : NULL;
}

void lane_leave(struct lanes *lanes, struct lane *lane, size_t bytes, double began, int error)
{
    pthread_mutex_lock(&lanes->mutex);
    lane->running--;
    lane->progressed_at = monotonic_now();
    if (error) {
        lane->report.error = error;
    } else {
        lane->report.reads++;
        lane->report.bytes += bytes;
        lane->report.seconds += lane->progressed_at - began;
    }
    pthread_cond_broadcast(&lane->left);
    pthread_mutex_unlock(&lanes->mutex);
}

void lane_avoid(struct lanes *lanes, uint64_t id, double until)
{
    pthread_mutex_lock(&lanes->mutex);
    struct lane *lane = find_or_add(lanes, id);
    if (lane != NULL) {
        lane->avoided_until = until;
        pthread_cond_broadcast(&lane->left);
    }
    pthread_mutex_unlock(&lanes->mutex);
}

size_t lanes_collect(struct lanes *lanes, struct lane_report *reports)
{
    size_t count = 0;
    pthread_mutex_lock(&lanes->mutex);
    const double now = monotonic_now();
    for (size_t i = 0; i < LANE_BUCKETS; i++) {
        for (struct lane **link = &lanes->buckets[i], *lane; (lane = *link) != NULL;) {
            if (is_stalled(lanes, lane, now)) {
                lane->report.error = ETIMEDOUT;
            }
            if (lane->report.reads || lane->report.error) {
                reports[count++] = lane->report;
                lane->report = (struct lane_report){.id = lane->report.id};
            }
            if (lane->running || lane->waiting || now < lane->avoided_until) {
                link = &lane->next;
            } else {
                remove_lane(lanes, link);
            }
        }
    }
    pthread_mutex_unlock(&lanes->mutex);
    return count;
}
