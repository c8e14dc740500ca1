/* Views of bytes that another object owns, and a parser that never reads beyond one. Integers are little-endian. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum { KIB = 1024, MIB = 1024 * KIB, PAGE_BYTES = 4 * KIB };

struct bytes {
    const uint8_t *data;
    size_t length;
};

/* After a read past the end, `is_short` stays set and the result is empty or zero. */
struct parser {
    struct bytes rest;
    bool is_short;
};

static inline uint64_t load_integer(const uint8_t *data, size_t width)
{
    uint64_t value = 0;
    for (size_t i = 0; i < width; i++) {
        value |= (uint64_t)data[i] << 8 * i;
    }
    return value;
}

static inline struct bytes take_bytes(struct parser *parser, size_t length)
{
    parser->is_short |= length > parser->rest.length;
    const struct bytes taken = {parser->rest.data, parser->is_short ? 0 : length};
    parser->rest.data += taken.length;
    parser->rest.length -= taken.length;
    return taken;
}

static inline uint64_t take_integer(struct parser *parser, size_t width)
{
    const struct bytes taken = take_bytes(parser, width);
    return load_integer(taken.data, taken.length);
}

/* Takes a 16-bit length, and then that many bytes. */
static inline struct bytes take_counted(struct parser *parser)
{
    return take_bytes(parser, take_integer(parser, 2));
}

static inline uint64_t smaller(uint64_t first, uint64_t second)
{
    return first < second ? first : second;
}

static inline uint64_t round_up(uint64_t value, uint64_t unit)
{
    return (value + unit - 1) / unit * unit;
}
