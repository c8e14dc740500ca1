#include "place_reader.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "frames.h"
#include "local_sources.h"

struct place_reader *place_reader_new(int reads_max, int lane_width, double stall_s, double timeout_s)
{
    struct place_reader *reader = malloc(sizeof *reader);
    if (reader != NULL) {
        atomic_init(&reader->references, 1);
        reader->reads_max = reads_max;
        reader->timeout_s = timeout_s;
        workspace_pool_init(&reader->workspaces, reads_max);
        lanes_init(&reader->lanes, lane_width, stall_s);
        header_cache_init(&reader->headers);
        node_pool_init(&reader->nodes);
    }
    return reader;
}

struct place_reader *place_reader_share(struct place_reader *reader)
{
    reader->references++;
    return reader;
}

void place_reader_release(struct place_reader *reader)
{
    if (reader != NULL && --reader->references == 0) {
        workspace_pool_destroy(&reader->workspaces);
        lanes_destroy(&reader->lanes);
        header_cache_destroy(&reader->headers);
        node_pool_destroy(&reader->nodes);
        free(reader);
    }
}

int begin_read(struct place_reader *reader, struct read *read)
{
    const double now = monotonic_now();
    *read = (struct read){reader, workspace_take(&reader->workspaces, now + reader->lanes.stall_s),
                          now + reader->timeout_s};
    return read->workspace == NULL ? EBUSY : 0;
}

void end_read(struct read *read)
{
    if (read->workspace != NULL) {
        workspace_return(&read->reader->workspaces, read->workspace);
    }
}

static int read_by_kind(const struct read *read, const struct source *source, size_t offset, size_t length,
                        uint8_t *target, const uint8_t **data)
{
    switch (source->kind) {
    case SOURCE_SHARD:
        return read_shard(&read->reader->headers, source, offset, length, read->workspace->stored, data);
    case SOURCE_BUCKET_CACHE:
        return read_bucket_cache(source, offset, length, read->workspace->stored, data);
    case SOURCE_DISK_CACHE:
        return read_disk_cache(source, offset, length, read->workspace->stored, data);
    default:
        *data = target;
        return read_from_node(&read->reader->nodes, source, offset, length, target, read->deadline);
    }
}

static int read_source(const struct read *read, const struct source *source, size_t offset, size_t length,
                       uint8_t *target, const uint8_t **data)
{
    if (source->kind == SOURCE_HOLE) {
        *data = memset(target, 0, length);
        return 0;
    }
    struct lane *lane = lane_enter(&read->reader->lanes, source->lane, length <= SMALL_READ_BYTES_MAX, read->deadline);
    if (lane == NULL) {
        return EBUSY;
    }
    const double began = monotonic_now();
    const int error = read_by_kind(read, source, offset, length, target, data);
    lane_leave(&read->reader->lanes, lane, length, began, error);
    return error;
}

static int join_sources(const struct read *read, const struct place *place, uint8_t *joined)
{
    for (const struct source *source = place->sources; source < place->sources + place->source_count; source++) {
        const uint8_t *part;
        const int error = read_source(read, source, 0, source->length, joined, &part);
        if (error) {
            return error;
        }
        memmove(joined, part, source->length);
        joined += source->length;
    }
    return 0;
}

/* Reads the stored frames that hold a range of their data. */
static int read_frames(const struct read *read, const struct place *place, size_t offset, size_t length,
                       const uint8_t **stored)
{
    if (place->source_count > 1) {
        *stored = read->workspace->joined;
        return join_sources(read, place, read->workspace->joined);
    }
    const size_t start = frame_offset(&place->frames, offset / FRAME_BYTES);
    const size_t end = frame_offset(&place->frames, (offset + length - 1) / FRAME_BYTES + 1);
    return read_source(read, place->sources, start, end - start, read->workspace->stored, stored);
}

int read_place(const struct read *read, const struct place *place, size_t offset, size_t length, uint8_t *target,
               const uint8_t **data)
{
    if (length == 0 || length > READ_BYTES_MAX || (uint64_t)offset + length > place->length) {
        return ERANGE;
    }
    if (place->frames.length == 0) {
        return read_source(read, place->sources, offset, length, target, data);
    }
    const uint8_t *stored;
    const size_t at = place->frames.skipped + offset;
    const int error = read_frames(read, place, at, length, &stored);
    if (error) {
        return error;
    }
    *data = target;
    return decode_frames(&place->frames, stored, at, length, target, read->workspace) ? 0 : EBADMSG;
}
