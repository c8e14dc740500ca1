/* The input is a counted request of the kernel, the size of a file, and its extents: offsets with counted places. */
#include <linux/fuse.h>
#include <math.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <unistd.h>

#include "harness.h"
#include "kernel_reads.h"

enum { HANDLE = 1, WINDOWS = 2, EXTENTS_MAX = 16 };

static struct kernel_reads *reads;
static int device;

static void install(uint64_t size, struct parser extents)
{
    struct extent_map *map = extent_map_new(EXTENTS_MAX);
    for (int error = 0; !error;) {
        const uint64_t offset = take_integer(&extents, 8);
        error = extent_map_append(map, offset, isolated(take_counted(&extents)));
    }
    struct grants *grants = kernel_reads_lock_grants(reads);
    remove_grant(grants, HANDLE);
    put_grant(grants, HANDLE, size, INFINITY);
    for (int index = 0; index < WINDOWS; index++) {
        put_window(find_grant(grants, HANDLE), index, map, INFINITY);
    }
    kernel_reads_unlock_grants(reads);
    extent_map_release(map);
}

/* Returns whether the read was answered, rather than returned to Python. */
static bool wait_for_outcome(void)
{
    static struct returned_read returned[JOBS_MAX];
    while (kernel_reads_pending(reads) > 0) {
        if (kernel_reads_take_back(reads, INFINITY, returned) > 0) {
            return false;
        }
        usleep(1);
    }
    return true;
}

static size_t reply_length(const struct fuse_in_header *request, uint64_t size)
{
    const struct fuse_read_in *in = (const void *)(request + 1);
    assert(request->opcode == FUSE_READ && in->fh == HANDLE && in->offset < size);
    return sizeof(struct fuse_out_header) + smaller(in->size, size - in->offset);
}

bool run_input(struct parser input)
{
    if (reads == NULL) {
        device = memfd_create("replies", 0);
        reads = kernel_reads_new(new_reader(), device, eventfd(0, 0));
    }
    const struct bytes request = isolated(take_counted(&input));
    const uint64_t size = take_integer(&input, 8);
    install(size, input);
    lseek(device, 0, SEEK_SET);
    struct read_offer *offer = kernel_reads_offer(reads);
    const bool is_answered = offer->offer(offer, request.data, request.length) && wait_for_outcome();
    const size_t written = lseek(device, 0, SEEK_CUR);
    assert(written == (is_answered ? reply_length((const void *)request.data, size) : 0));
    return is_answered;
}
