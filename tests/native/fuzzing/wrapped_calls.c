/* The linker redirects the product's calls of NAME to __wrap_NAME, and __real_NAME is the original. */
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "harness.h"

enum { FILE_BYTES = 16 * MIB };

__typeof__(EVP_DecryptUpdate) __real_EVP_DecryptUpdate;
__typeof__(ZSTD_decompressDCtx) __real_ZSTD_decompressDCtx;

static int file = -1;

void set_file(struct bytes contents)
{
    if (file < 0) {
        file = memfd_create("source", 0);
    }
    const bool is_set = ftruncate(file, 0) == 0 && ftruncate(file, FILE_BYTES) == 0 &&
                        pwrite(file, contents.data, contents.length, 0) == (ssize_t)contents.length;
    assert(is_set);
}

int __wrap_open(const char *path, int flags, ...)
{
    assert_accessible(path, strlen(path) + 1);
    return dup(file);
}

/* Clearing a huge page for each input would take most of the time. */
int __wrap_madvise(void *memory, size_t length, int advice)
{
    return 0;
}

int __wrap_EVP_DecryptUpdate(EVP_CIPHER_CTX *cipher, uint8_t *target, int *written, const uint8_t *source, int length)
{
    assert_accessible(source, length);
    assert_accessible(target, target == NULL ? 0 : length);
    return __real_EVP_DecryptUpdate(cipher, target, written, source, length);
}

size_t __wrap_ZSTD_decompressDCtx(ZSTD_DCtx *context, void *target, size_t capacity, const void *source, size_t length)
{
    assert_accessible(source, length);
    assert_accessible(target, capacity);
    return __real_ZSTD_decompressDCtx(context, target, capacity, source, length);
}
