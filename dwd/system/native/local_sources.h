/*
 * Reads of the sources that are files on this host. No descriptor stays open, so a reader never keeps a disk busy.
 *
 * Each function reads the whole blocks around a range of the source into `buffer`, which is a workspace's `stored`, and
 * points `data` at the range. It returns 0 or an errno, of which these have a meaning of their own:
 *
 *   EBADMSG  the shard is damaged, or the file holds another one
 *   ENODATA  the bucket cache lacks the range
 *   EACCES   this process cannot reach the file's directory, or may not read the file
 */
#pragma once

#include "shard_header.h"

int read_shard(struct header_cache *headers, const struct source *source, size_t offset, size_t length, uint8_t *buffer,
               const uint8_t **data);

/* The format is that of dwd/storage/bricks/io/bucket_cache.py. */
int read_bucket_cache(const struct source *source, size_t offset, size_t length, uint8_t *buffer, const uint8_t **data);

/* The data is not verified until it is decrypted. */
int read_disk_cache(const struct source *source, size_t offset, size_t length, uint8_t *buffer, const uint8_t **data);
