/* A second copy of XXH3, compiled for AVX2. AVX-512 is left out, because it slows the code that follows it. */
#include "checksum.h"

#ifdef __x86_64__
#include <immintrin.h>
#include <stdlib.h>
#include <string.h>

#ifdef __clang__
#pragma clang attribute push(__attribute__((target("avx2"))), apply_to = function)
#else
#pragma GCC target("avx2")
#endif

#define XXH_INLINE_ALL
#define XXH_VECTOR 2 /* XXH_AVX2 */
#include <xxhash.h>

static uint64_t hash(const void *data, size_t length, uint64_t seed)
{
    return XXH3_64bits_withSeed(data, length, seed);
}

#ifdef __clang__
#pragma clang attribute pop
#endif

uint64_t checksum_avx2(const void *data, size_t length, uint64_t seed)
{
    return hash(data, length, seed);
}
#endif
