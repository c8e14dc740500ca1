#include "place.h"

#include "cipher.h"

static const uint64_t OFFSET_MAX = UINT64_C(1) << 62;

size_t frame_data_length(const struct frames *frames, size_t index)
{
    return smaller(FRAME_BYTES, frames->length - index * FRAME_BYTES);
}

size_t frame_compressed_length(const struct frames *frames, size_t index)
{
    return frames->sizes.length ? load_integer(frames->sizes.data + 2 * index, 2) : 0;
}

size_t frame_stored_length(const struct frames *frames, size_t index)
{
    const size_t compressed = frame_compressed_length(frames, index);
    return (compressed ? compressed : frame_data_length(frames, index)) + (frames->key.length ? TAG_BYTES : 0);
}

size_t frame_offset(const struct frames *frames, size_t index)
{
    size_t offset = 0;
    for (size_t earlier = 0; earlier < index; earlier++) {
        offset += frame_stored_length(frames, earlier);
    }
    return offset;
}

static size_t frame_count(const struct frames *frames)
{
    return round_up(frames->length, FRAME_BYTES) / FRAME_BYTES;
}

static bool parse_frames(struct parser *parser, struct frames *frames)
{
    *frames = (struct frames){.length = take_integer(parser, 4)};
    if (frames->length == 0) {
        return true;
    }
    frames->skipped = take_integer(parser, 4);
    frames->counter_at = take_integer(parser, 1);
    frames->nonce = take_bytes(parser, NONCE_BYTES);
    frames->key = take_counted(parser);
    frames->context = take_counted(parser);
    frames->sizes = take_counted(parser);
    return frame_count(frames) <= FRAMES_MAX && frames->counter_at < NONCE_BYTES &&
           (frames->key.length == 0 || frames->key.length == KEY_BYTES) &&
           (frames->sizes.length == 0 || frames->sizes.length == 2 * frame_count(frames));
}

static bool parse_source(struct parser *parser, const struct frames *frames, struct source *source)
{
    source->kind = take_integer(parser, 1);
    source->lane = take_integer(parser, 8);
    source->offset = take_integer(parser, 8);
    source->length = take_integer(parser, 4);
    source->number = take_integer(parser, 4);
    const struct bytes name = take_counted(parser);
    source->name = (const char *)name.data;
    source->proof = take_counted(parser);
    if (name.length == 0 || name.data[name.length - 1] != '\0' || source->length == 0 || source->offset > OFFSET_MAX) {
        return false;
    }
    switch (source->kind) {
    case SOURCE_HOLE:
        return true;
    case SOURCE_SHARD:
        return source->proof.length == SHARD_IDENTITY_BYTES;
    case SOURCE_BUCKET_CACHE:
        return source->proof.length == sizeof(uint64_t) && source->offset + source->length <= source->number;
    case SOURCE_DISK_CACHE:
        return frames->key.length != 0; /* only decryption verifies it */
    case SOURCE_NODE:
        return source->proof.length <= TICKET_BYTES_MAX && source->number <= UINT16_MAX && source->offset == 0;
    }
    return false;
}

bool parse_place(struct bytes encoded, struct place *place)
{
    struct parser parser = {encoded, false};
    const struct frames *frames = &place->frames;
    place->length = take_integer(&parser, 4);
    place->source_count = take_integer(&parser, 1);
    if (!parse_frames(&parser, &place->frames) || place->source_count > (frame_count(frames) == 1 ? SOURCES_MAX : 1)) {
        return false;
    }
    uint64_t stored_length = 0;
    for (size_t i = 0; i < place->source_count; i++) {
        if (!parse_source(&parser, frames, &place->sources[i])) {
            return false;
        }
        stored_length += place->sources[i].length;
    }
    if (parser.is_short || parser.rest.length != 0 || place->length == 0) {
        return false;
    }
    if (frames->length == 0) {
        return stored_length == place->length;
    }
    return (uint64_t)frames->skipped + place->length <= frames->length &&
           stored_length == frame_offset(frames, frame_count(frames));
}
