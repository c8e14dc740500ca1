/* The input is a range, and the start of a header. The page is completed and sealed as that of a body of zeros. */
#include <endian.h>
#include <string.h>

#include "checksum.h"
#include "harness.h"

enum { WORDS = PAGE_BYTES / sizeof(uint64_t), SEAL = WORDS - 1, TABLE = SEAL - SHARD_BLOCKS_MAX, BLOCK_BYTES_AT = 56 };

static void seal(uint64_t *page)
{
    static const uint8_t zeros[FRAME_BYTES];
    const size_t block_bytes = load_integer((uint8_t *)page + BLOCK_BYTES_AT, 4);
    const uint64_t sum = htole64(checksum(zeros, smaller(block_bytes, sizeof zeros), 0));
    for (size_t i = TABLE; i < SEAL; i++) {
        page[i] = sum;
    }
    page[SEAL] = htole64(checksum(page, SEAL * sizeof *page, 0));
}

bool run_input(struct parser input)
{
    const size_t offset = take_integer(&input, 4), length = take_integer(&input, 4);
    uint64_t page[WORDS] = {0};
    memcpy(page, input.rest.data, smaller(input.rest.length, sizeof page));
    seal(page);
    struct shard_header header;
    if (!parse_shard_header((uint8_t *)page, &header)) {
        return false;
    }
    set_file((struct bytes){(uint8_t *)page, sizeof page});
    const struct bytes identity = {header.identity, sizeof header.identity};
    const struct source source = {.kind = SOURCE_SHARD, .length = UINT32_MAX, .name = "", .proof = identity};
    return try_read(&(struct place){.length = source.length, .source_count = 1, .sources = {source}}, offset, length);
}
