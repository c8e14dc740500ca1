/* The input is a range, a counted place, and its stored frames. Unlike in a shard, no checksum protects them. */
#include "frames.h"

#include <stdlib.h>

#include "harness.h"

bool run_input(struct parser input)
{
    static struct read read;
    if (read.reader == NULL) {
        begin_read(new_reader(), &read);
    }
    const size_t offset = take_integer(&input, 4), length = take_integer(&input, 4);
    struct place place;
    if (!parse_place(isolated(take_counted(&input)), &place) || length == 0 || offset + length > place.frames.length) {
        return false;
    }
    const size_t start = frame_offset(&place.frames, offset / FRAME_BYTES);
    const size_t end = frame_offset(&place.frames, (offset + length - 1) / FRAME_BYTES + 1);
    take_bytes(&input, start);
    const struct bytes stored = isolated(take_bytes(&input, end - start));
    if (input.is_short) {
        return false;
    }
    uint8_t *target = malloc(length);
    const bool is_decoded = decode_frames(&place.frames, stored.data, offset, length, target, read.workspace);
    free(target);
    return is_decoded;
}
