#include "grants.h"

#include <stdlib.h>
#include <time.h>

double boot_now(void)
{
    struct timespec now;
    clock_gettime(CLOCK_BOOTTIME, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

static struct grant **grant_link(struct grants *grants, uint64_t handle)
{
    struct grant **link = &grants->buckets[handle % GRANT_BUCKETS];
    while (*link != NULL && (*link)->handle != handle) {
        link = &(*link)->next;
    }
    return link;
}

static struct window **window_link(struct grant *grant, uint64_t index)
{
    struct window **link = &grant->windows[index % WINDOW_BUCKETS];
    while (*link != NULL && (*link)->index != index) {
        link = &(*link)->next;
    }
    return link;
}

static void remove_window(struct window **link)
{
    struct window *window = *link;
    *link = window->next;
    extent_map_release(window->map);
    free(window);
}

struct grant *find_grant(struct grants *grants, uint64_t handle)
{
    return *grant_link(grants, handle);
}

bool put_grant(struct grants *grants, uint64_t handle, uint64_t size, double until)
{
    struct grant **link = grant_link(grants, handle);
    if (*link == NULL) {
        if ((*link = calloc(1, sizeof **link)) == NULL) {
            return false;
        }
        (*link)->handle = handle;
        (*link)->serial = ++grants->last_serial;
    }
    (*link)->size = size;
    (*link)->until = until;
    return true;
}

void remove_grant(struct grants *grants, uint64_t handle)
{
    struct grant **link = grant_link(grants, handle), *grant = *link;
    if (grant == NULL) {
        return;
    }
    *link = grant->next;
    for (size_t i = 0; i < WINDOW_BUCKETS; i++) {
        while (grant->windows[i] != NULL) {
            remove_window(&grant->windows[i]);
        }
    }
    free(grant);
}

void remove_all_grants(struct grants *grants)
{
    for (size_t i = 0; i < GRANT_BUCKETS; i++) {
        while (grants->buckets[i] != NULL) {
            remove_grant(grants, grants->buckets[i]->handle);
        }
    }
}

bool put_window(struct grant *grant, uint64_t index, struct extent_map *map, double until)
{
    struct window **link = window_link(grant, index);
    if (*link != NULL) {
        remove_window(link);
    }
    if (map == NULL) {
        return true;
    }
    struct window *window = malloc(sizeof *window);
    if (window == NULL) {
        return false;
    }
    *window = (struct window){.next = *link, .index = index, .map = extent_map_share(map), .until = until};
    *link = window;
    return true;
}

struct extent_map *use_window(struct grant *grant, uint64_t offset, size_t length, double now)
{
    struct window *window = *window_link(grant, offset / WINDOW_BYTES);
    if (window == NULL || now >= window->until || !extent_map_covers(window->map, offset, length)) {
        return NULL;
    }
    window->is_used = true;
    return window->map;
}

void count_request(struct grant *grant, uint64_t offset, size_t length)
{
    const uint64_t stride = offset - grant->last_offset;
    grant->usage.regular_reads += stride != 0 && stride == grant->last_stride;
    grant->last_offset = offset;
    grant->last_stride = stride;
    grant->pending_bytes += length;
    if (grant->pending_bytes > grant->usage.peak_bytes) {
        grant->usage.peak_bytes = grant->pending_bytes;
    }
}

size_t collect_windows(struct grant *grant, uint64_t *indexes, size_t capacity)
{
    size_t count = 0;
    for (size_t i = 0; i < WINDOW_BUCKETS; i++) {
        for (struct window *window = grant->windows[i]; window != NULL && count < capacity; window = window->next) {
            if (window->is_used) {
                window->is_used = false;
                indexes[count++] = window->index;
            }
        }
    }
    return count;
}
