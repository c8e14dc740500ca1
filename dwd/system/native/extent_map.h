/*
 * The places of one window of a file, in order, with gaps for what Python must read.
 *
 * A map owns copies of its places, never changes once it is shared, and is freed with its last reference.
 */
#pragma once

#include "place_reader.h"

struct extent_map;

/* Returns an empty map with one reference, or NULL. */
struct extent_map *extent_map_new(size_t capacity);
struct extent_map *extent_map_share(struct extent_map *map);
void extent_map_release(struct extent_map *map);

/* Returns 0, ENOMEM, or EINVAL if the place is invalid or does not follow the last one. */
int extent_map_append(struct extent_map *map, uint64_t offset, struct bytes encoded);

/* Returns whether all of a nonempty range is mapped. */
bool extent_map_covers(const struct extent_map *map, uint64_t offset, uint64_t length);

/* Like read_place(), for a range that the map covers. If `data` is NULL, the result is always in `target`. */
int read_mapped(const struct read *read, const struct extent_map *map, uint64_t offset, size_t length, uint8_t *target,
                const uint8_t **data);
