#include "local_sources.h"

#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "checksum.h"

enum { DIRECT_BYTES_MIN = 256 * KIB, CACHE_BLOCK_BYTES = 64 * KIB, SUM_BYTES = sizeof(uint64_t) };

static bool has_directory(const char *path)
{
    char copy[PATH_MAX];
    snprintf(copy, sizeof copy, "%s", path);
    return access(dirname(copy), F_OK) == 0;
}

static int open_source(const struct source *source, bool is_direct, int *descriptor)
{
    *descriptor = open(source->name, O_RDONLY | O_CLOEXEC | O_NOCTTY | (is_direct ? O_DIRECT : 0));
    const int error = *descriptor < 0 ? errno : 0;
    if (error == EINVAL && is_direct) {
        return open_source(source, false, descriptor);
    }
    return error == ENOENT && !has_directory(source->name) ? EACCES : error;
}

/* Reads whole pages, from the start of one, until it has `length` bytes. */
static int read_pages(int descriptor, uint64_t offset, size_t length, uint8_t *buffer)
{
    bool may_be_direct = true;
    for (size_t done = 0; done < length;) {
        const ssize_t count = pread(descriptor, buffer + done, round_up(length, PAGE_BYTES) - done, offset + done);
        if (count > 0) {
            done += count;
        } else if (count == 0) {
            return EBADMSG;
        } else if (errno == EINVAL && may_be_direct) { /* the device needs a larger alignment */
            may_be_direct = false;
            fcntl(descriptor, F_SETFL, 0);
        } else if (errno != EINTR) {
            return errno;
        }
    }
    return 0;
}

static int read_header(int descriptor, const struct source *source, uint8_t *buffer, struct shard_header *header)
{
    const int error = read_pages(descriptor, 0, PAGE_BYTES, buffer);
    if (error) {
        return error;
    }
    const bool is_valid = parse_shard_header(buffer, header);
    return is_valid && memcmp(header->identity, source->proof.data, SHARD_IDENTITY_BYTES) == 0 ? 0 : EBADMSG;
}

static int read_body(int descriptor, const struct shard_header *header, uint64_t offset, size_t length, uint8_t *buffer,
                     const uint8_t **data)
{
    if (offset + length > header->length) {
        return EBADMSG;
    }
    const size_t block = header->block_bytes;
    const size_t start = offset - offset % block, end = smaller(round_up(offset + length, block), header->length);
    int error = read_pages(descriptor, PAGE_BYTES + start, end - start, buffer);
    for (size_t at = start; !error && at < end; at += block) {
        const uint64_t expected = load_integer(header->checksums + at / block * SUM_BYTES, SUM_BYTES);
        error = checksum(buffer + (at - start), smaller(block, end - at), 0) == expected ? 0 : EBADMSG;
    }
    *data = buffer + (offset - start);
    return error;
}

/* The first pass over a shard bypasses the page cache, because the reader's kernel caches the data anyway. */
int read_shard(struct header_cache *headers, const struct source *source, size_t offset, size_t length, uint8_t *buffer,
               const uint8_t **data)
{
    struct shard_header header;
    const size_t streamed = length >= DIRECT_BYTES_MIN ? length : 0;
    const bool is_known = header_cache_find(headers, source->proof.data, streamed, &header);
    int descriptor;
    int error = open_source(source, streamed && (!is_known || header.streamed < header.length), &descriptor);
    if (error) {
        return error;
    }
    if (!is_known && (error = read_header(descriptor, source, buffer, &header)) == 0) {
        header_cache_add(headers, &header, streamed);
    }
    if (!error) {
        error = read_body(descriptor, &header, source->offset + offset, length, buffer, data);
    }
    close(descriptor);
    return error;
}

static bool read_cached_blocks(int descriptor, uint64_t seed, size_t start, size_t end, uint8_t *buffer)
{
    uint8_t table[PAGE_BYTES];
    if (end > sizeof table / SUM_BYTES * CACHE_BLOCK_BYTES || read_pages(descriptor, 0, sizeof table, table) ||
        read_pages(descriptor, sizeof table + start, end - start, buffer)) {
        return false;
    }
    for (size_t at = start; at < end; at += CACHE_BLOCK_BYTES) {
        const uint64_t expected = load_integer(table + at / CACHE_BLOCK_BYTES * SUM_BYTES, SUM_BYTES);
        if (checksum(buffer + (at - start), smaller(CACHE_BLOCK_BYTES, end - at), seed ^ at) != expected) {
            return false;
        }
    }
    return true;
}

int read_bucket_cache(const struct source *source, size_t offset, size_t length, uint8_t *buffer, const uint8_t **data)
{
    int descriptor;
    const int error = open_source(source, false, &descriptor);
    if (error) {
        return error == EACCES ? EACCES : ENODATA;
    }
    const size_t at = source->offset + offset, start = at - at % CACHE_BLOCK_BYTES;
    const size_t end = smaller(round_up(at + length, CACHE_BLOCK_BYTES), source->number);
    const bool is_hit = read_cached_blocks(descriptor, load_integer(source->proof.data, SUM_BYTES), start, end, buffer);
    close(descriptor);
    *data = buffer + (at - start);
    return is_hit ? 0 : ENODATA;
}

int read_disk_cache(const struct source *source, size_t offset, size_t length, uint8_t *buffer, const uint8_t **data)
{
    int descriptor;
    int error = open_source(source, length >= DIRECT_BYTES_MIN, &descriptor);
    if (error) {
        return error;
    }
    const uint64_t at = source->offset + offset, skipped = at % PAGE_BYTES;
    error = read_pages(descriptor, at - skipped, skipped + length, buffer);
    close(descriptor);
    *data = buffer + skipped;
    return error;
}
