/*
 * The surroundings of a fuzz target. A fuzzed place names arbitrary paths and hosts, so every path opens one file in
 * memory, and every connection receives the same bytes. The code for real sockets is not linked.
 */
#pragma once

#include <assert.h>

#include "place_reader.h"

/* Each file in targets/ defines this. It returns whether the input was valid and led to a successful read. */
bool run_input(struct parser input);

/* Returns a copy, so that the sanitizer sees an access beyond its end. It is freed when run_input() returns. */
struct bytes isolated(struct bytes bytes);

/* Copies the bytes to the start of the file. Zeros follow them. */
void set_file(struct bytes contents);

/* The caller keeps the bytes until it has freed the connections. */
void set_incoming(struct bytes incoming);

/* The caller releases the result. */
struct place_reader *new_reader(void);

/* Reads a range into a buffer of exactly its size, and returns whether that succeeded. */
bool try_read(const struct place *place, size_t offset, size_t length);

/* Serves a connection that receives these bytes, with a key of zeros. Returns how much data was served. */
uint64_t serve(struct bytes incoming, struct bytes holder);

/* For memory that a library or the kernel accesses without the sanitizer's checks. */
void assert_accessible(const void *memory, size_t length);
