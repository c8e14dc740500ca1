#include "extent_map.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

struct extent {
    uint64_t start, end;
    uint8_t *place;
    size_t place_length;
};

struct extent_map {
    atomic_int references;
    size_t count, capacity;
    struct extent extents[];
};

struct extent_map *extent_map_new(size_t capacity)
{
    struct extent_map *map = calloc(1, sizeof *map + capacity * sizeof map->extents[0]);
    if (map != NULL) {
        atomic_init(&map->references, 1);
        map->capacity = capacity;
    }
    return map;
}

struct extent_map *extent_map_share(struct extent_map *map)
{
    if (map != NULL) {
        map->references++;
    }
    return map;
}

void extent_map_release(struct extent_map *map)
{
    if (map != NULL && --map->references == 0) {
        for (size_t i = 0; i < map->count; i++) {
            OPENSSL_clear_free(map->extents[i].place, map->extents[i].place_length); /* it may hold a key */
        }
        free(map);
    }
}

int extent_map_append(struct extent_map *map, uint64_t offset, struct bytes encoded)
{
    struct place place;
    if (map->count == map->capacity || offset > INT64_MAX || !parse_place(encoded, &place) ||
        (map->count > 0 && offset < map->extents[map->count - 1].end)) {
        return EINVAL;
    }
    uint8_t *copy = OPENSSL_memdup(encoded.data, encoded.length);
    if (copy == NULL) {
        return ENOMEM;
    }
    map->extents[map->count++] = (struct extent){offset, offset + place.length, copy, encoded.length};
    return 0;
}

/* Returns the index of the first extent that ends after an offset. */
static size_t first_after(const struct extent_map *map, uint64_t offset)
{
    size_t low = 0, high = map->count;
    while (low < high) {
        const size_t middle = (low + high) / 2;
        if (map->extents[middle].end <= offset) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low;
}

bool extent_map_covers(const struct extent_map *map, uint64_t offset, uint64_t length)
{
    uint64_t covered = offset;
    for (size_t i = first_after(map, offset); i < map->count && map->extents[i].start <= covered; i++) {
        covered = map->extents[i].end;
        if (covered - offset >= length) {
            return true;
        }
    }
    return false;
}

int read_mapped(const struct read *read, const struct extent_map *map, uint64_t offset, size_t length, uint8_t *target,
                const uint8_t **data)
{
    const struct extent *extent = &map->extents[first_after(map, offset)];
    const uint8_t *result = target;
    for (size_t done = 0, taken; done < length; done += taken, extent++) {
        taken = smaller(length - done, extent->end - (offset + done));
        struct place place;
        parse_place((struct bytes){extent->place, extent->place_length}, &place); /* checked when it was appended */
        const uint8_t *part;
        const int error = read_place(read, &place, offset + done - extent->start, taken, target + done, &part);
        if (error) {
            return error;
        }
        if (taken == length && data != NULL) {
            result = part;
        } else if (part != target + done) {
            memcpy(target + done, part, taken);
        }
    }
    if (data != NULL) {
        *data = result;
    }
    return 0;
}
