#include "workspace.h"

#include <math.h>
#include <stdlib.h>
#include <sys/mman.h>

#if __has_include(<sanitizer/asan_interface.h>)
#include <sanitizer/asan_interface.h> /* its macros do nothing in an ordinary build */
#else
#define ASAN_POISON_MEMORY_REGION(start, length) ((void)0)
#define ASAN_UNPOISON_MEMORY_REGION(start, length) ((void)0)
#endif

/* A gap follows each large buffer, so that the address sanitizer finds an overflow. */
enum {
    HUGE_PAGE_BYTES = 2 * MIB,
    GAP_BYTES = 64 * KIB,
    OUTPUT_AT = STORED_BYTES + GAP_BYTES,
    LARGE_BYTES = OUTPUT_AT + READ_BYTES_MAX + GAP_BYTES,
};

/* Maps the two large buffers. The first huge page covers `stored`, so that direct I/O pins one page and not 256. */
static uint8_t *map_large_buffers(void)
{
    uint8_t *mapped =
        mmap(NULL, HUGE_PAGE_BYTES + LARGE_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (mapped == MAP_FAILED) {
        return NULL;
    }
    const size_t skipped = -(uintptr_t)mapped % HUGE_PAGE_BYTES;
    if (skipped) {
        munmap(mapped, skipped);
    }
    munmap(mapped + skipped + LARGE_BYTES, HUGE_PAGE_BYTES - skipped);
    madvise(mapped + skipped, HUGE_PAGE_BYTES, MADV_HUGEPAGE); /* only a hint */
    return mapped + skipped;
}

static void workspace_free(struct workspace *workspace)
{
    if (workspace->stored != NULL) {
        ASAN_UNPOISON_MEMORY_REGION(workspace->stored, LARGE_BYTES);
        munmap(workspace->stored, LARGE_BYTES);
    }
    free(workspace->joined);
    free(workspace->compressed);
    free(workspace->frame);
    EVP_CIPHER_CTX_free(workspace->cipher);
    ZSTD_freeDCtx(workspace->decompressor);
    free(workspace);
}

static struct workspace *workspace_new(void)
{
    struct workspace *workspace = calloc(1, sizeof *workspace);
    if (workspace == NULL) {
        return NULL;
    }
    workspace->stored = map_large_buffers();
    workspace->joined = malloc(FRAME_BYTES + TAG_BYTES);
    workspace->compressed = malloc(FRAME_BYTES);
    workspace->frame = malloc(FRAME_BYTES);
    workspace->cipher = cipher_new();
    if (!(workspace->stored && workspace->joined && workspace->compressed && workspace->frame && workspace->cipher)) {
        workspace_free(workspace);
        return NULL;
    }
    workspace->output = workspace->stored + OUTPUT_AT;
    ASAN_POISON_MEMORY_REGION(workspace->stored + STORED_BYTES, GAP_BYTES);
    ASAN_POISON_MEMORY_REGION(workspace->output + READ_BYTES_MAX, GAP_BYTES);
    return workspace;
}

void workspace_pool_init(struct workspace_pool *pool, int limit)
{
    *pool = (struct workspace_pool){.mutex = PTHREAD_MUTEX_INITIALIZER, .available = limit};
    init_condition(&pool->returned);
}

void workspace_pool_destroy(struct workspace_pool *pool)
{
    workspace_pool_trim(pool, INFINITY);
    pthread_cond_destroy(&pool->returned);
}

void workspace_pool_trim(struct workspace_pool *pool, double since)
{
    pthread_mutex_lock(&pool->mutex);
    struct workspace **link = &pool->idle;
    while (*link != NULL && (*link)->returned_at > since) {
        link = &(*link)->next;
    }
    struct workspace *unused = *link;
    *link = NULL;
    pthread_mutex_unlock(&pool->mutex);
    for (struct workspace *next; unused != NULL; unused = next) {
        next = unused->next;
        workspace_free(unused);
    }
}

struct workspace *workspace_take(struct workspace_pool *pool, double deadline)
{
    pthread_mutex_lock(&pool->mutex);
    while (pool->available == 0 && wait_until(&pool->returned, &pool->mutex, deadline)) {
    }
    struct workspace *workspace = pool->idle == NULL && pool->available > 0 ? workspace_new() : pool->idle;
    if (workspace != NULL) {
        pool->idle = workspace->next;
        pool->available--;
    }
    pthread_mutex_unlock(&pool->mutex);
    return workspace;
}

void workspace_return(struct workspace_pool *pool, struct workspace *workspace)
{
    pthread_mutex_lock(&pool->mutex);
    workspace->returned_at = monotonic_now();
    workspace->next = pool->idle;
    pool->idle = workspace;
    pool->available++;
    pthread_cond_signal(&pool->returned);
    pthread_mutex_unlock(&pool->mutex);
}
