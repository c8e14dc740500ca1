/* XXH3 checksums, with the best instructions that the processor reports. */
#pragma once

#include <stddef.h>
#include <stdint.h>

uint64_t checksum(const void *data, size_t length, uint64_t seed);

#ifdef __x86_64__
/* Only for checksum(), which first checks the processor. */
uint64_t checksum_avx2(const void *data, size_t length, uint64_t seed);
#endif
