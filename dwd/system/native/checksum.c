#include "checksum.h"

#define XXH_INLINE_ALL
#include <xxhash.h>

uint64_t checksum(const void *data, size_t length, uint64_t seed)
{
#ifdef __x86_64__
    if (__builtin_cpu_supports("avx2")) {
        return checksum_avx2(data, length, seed);
    }
#endif
    return XXH3_64bits_withSeed(data, length, seed);
}
