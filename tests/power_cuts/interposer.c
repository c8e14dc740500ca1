/* Notes every change that a process makes below a folder, in the order in which it makes them.
 *
 * Preloaded (LD_PRELOAD) into dwd: CPython and SQLite both reach the kernel through the C library, and so through the
 * functions below. POWER_CUTS_ROOT: the folder; POWER_CUTS_LOG: the file that takes the notes,
 * read by tests/power_cuts/recording.py. One lock is held over a change and its note, so the order of the notes is that
 * of the changes. A sync has two notes, before and after it: what it vouches for was written before the first, and
 * holds from the second on. What could change a file unseen (a shared mapping, a copy inside the kernel) is noted as
 * '?', which fails the test.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum { PARTS_MAX = 64 };

struct note {        /* little-endian, packed: recording.py has the same */
    uint32_t length; /* of what follows this struct: path, other path, data */
    uint16_t path, other;
    uint64_t inode, offset, size;
    char kind;
    char padding[7];
};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static int log_fd = -1;
static char root[PATH_MAX];
static size_t root_length;
static uint64_t syncs;

static void fail(const char *what)
{
    fprintf(stderr, "interposer: %s: %s\n", what, strerror(errno));
    _exit(99);
}

__attribute__((constructor)) static void begin(void)
{
    const char *log = getenv("POWER_CUTS_LOG"), *given = getenv("POWER_CUTS_ROOT");
    if (!log || !given) {
        return;
    }
    log_fd = syscall(SYS_openat, AT_FDCWD, log, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
    if (log_fd < 0) {
        fail(log);
    }
    root_length = snprintf(root, sizeof root, "%s", given);
}

static int ours(const char *path)
{
    return root_length && !strncmp(path, root, root_length) && (path[root_length] == '/' || !path[root_length]);
}

/* The absolute path of a name; 0 if it is none of ours. */
static int resolve(int folder, const char *path, char *out)
{
    char base[PATH_MAX];
    if (!root_length || !path) {
        return 0;
    }
    if (*path == '/') {
        snprintf(out, PATH_MAX, "%s", path);
        return ours(out);
    }
    if (folder == AT_FDCWD) {
        if (!getcwd(base, sizeof base)) {
            return 0;
        }
    } else {
        char link[64];
        snprintf(link, sizeof link, "/proc/self/fd/%d", folder);
        ssize_t length = readlink(link, base, sizeof base - 1);
        if (length < 0) {
            return 0;
        }
        base[length] = 0;
    }
    if (snprintf(out, PATH_MAX, "%s/%s", base, path) >= PATH_MAX) {
        return 0;
    }
    return ours(out);
}

/* The inode of an open file below our folder; 0 if it is none. Whoever is deleted stays ours: /proc appends a word. */
static uint64_t file_of(int fd)
{
    char link[64], path[PATH_MAX];
    struct stat found;
    if (!root_length || fd == log_fd) {
        return 0;
    }
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    if (length <= 0) {
        return 0;
    }
    path[length] = 0;
    if (*path != '/' || !ours(path) || fstat(fd, &found)) {
        return 0;
    }
    return S_ISREG(found.st_mode) || S_ISDIR(found.st_mode) ? found.st_ino : 0;
}

static uint64_t inode_at(const char *path)
{
    struct stat found;
    return lstat(path, &found) ? 0 : found.st_ino;
}

static void note(char kind, uint64_t inode, uint64_t offset, uint64_t size, const char *path, const char *other,
                 const struct iovec *data, int count, size_t length)
{
    int before = errno;
    struct iovec parts[PARTS_MAX];
    if (count > PARTS_MAX - 3) {
        fail("too many parts");
    }
    struct note head = {0};
    head.kind = kind, head.inode = inode, head.offset = offset, head.size = size;
    head.path = path ? strlen(path) : 0, head.other = other ? strlen(other) : 0;
    head.length = head.path + head.other + length;
    parts[0] = (struct iovec){&head, sizeof head};
    parts[1] = (struct iovec){(void *)path, head.path};
    parts[2] = (struct iovec){(void *)other, head.other};
    int used = 3;
    for (int i = 0; i < count && length; i++) {
        size_t taken = data[i].iov_len < length ? data[i].iov_len : length;
        parts[used++] = (struct iovec){data[i].iov_base, taken};
        length -= taken;
    }
    ssize_t wanted = sizeof head + head.length;
    if (syscall(SYS_writev, log_fd, parts, used) != wanted) {
        fail("the log");
    }
    errno = before;
}

static void note_name(char kind, uint64_t inode, uint64_t size, const char *path, const char *other)
{
    note(kind, inode, 0, size, path, other, NULL, 0, 0);
}

/* ---- opening ---- */

static int opened(int folder, const char *path, int flags, mode_t mode)
{
    char whole[PATH_MAX];
    if (!(flags & (O_CREAT | O_TRUNC)) || !resolve(folder, path, whole)) {
        return syscall(SYS_openat, folder, path, flags | O_LARGEFILE, mode);
    }
    pthread_mutex_lock(&lock);
    uint64_t before = inode_at(whole);
    int fd = syscall(SYS_openat, folder, path, flags | O_LARGEFILE, mode);
    if (fd >= 0) {
        int failure = errno;
        struct stat found;
        if (fstat(fd, &found)) {
            fail("fstat");
        }
        if (!before) {
            note_name('c', found.st_ino, 0, whole, NULL);
        } else if (flags & O_TRUNC) {
            note('t', found.st_ino, 0, 0, NULL, NULL, NULL, 0, 0);
        }
        errno = failure;
    }
    pthread_mutex_unlock(&lock);
    return fd;
}

#define OPEN(name, ...)                          \
    {                                            \
        mode_t mode = 0;                         \
        if (flags & (O_CREAT | O_TMPFILE)) {     \
            va_list rest;                        \
            va_start(rest, flags);               \
            mode = va_arg(rest, mode_t);         \
            va_end(rest);                        \
        }                                        \
        return opened(__VA_ARGS__, flags, mode); \
    }
int open(const char *path, int flags, ...) OPEN(open, AT_FDCWD, path) int open64(const char *path, int flags, ...)
    OPEN(open64, AT_FDCWD, path) int openat(int folder, const char *path, int flags, ...)
        OPEN(openat, folder, path) int openat64(int folder, const char *path, int flags, ...)
            OPEN(openat64, folder, path)

    /* ---- content ---- */

    static ssize_t written(int fd, const struct iovec *data, int count, off_t offset, int flags, int positioned)
{
    uint64_t inode = file_of(fd);
    if (!inode) {
        return positioned ? syscall(SYS_pwritev2, fd, data, (long)count, (long)offset, 0L, flags)
                          : syscall(SYS_writev, fd, data, (long)count);
    }
    pthread_mutex_lock(&lock);
    ssize_t done;
    if (positioned) {
        done = syscall(SYS_pwritev2, fd, data, (long)count, (long)offset, 0L, flags);
    } else {
        done = syscall(SYS_writev, fd, data, (long)count);
        offset = syscall(SYS_lseek, fd, 0L, SEEK_CUR) - done;
    }
    if (done > 0) {
        note('w', inode, offset, done, NULL, NULL, data, count, done);
    }
    pthread_mutex_unlock(&lock);
    return done;
}

#define ONE (&(struct iovec){(void *)data, length}), 1
ssize_t write(int fd, const void *data, size_t length)
{
    return written(fd, ONE, 0, 0, 0);
}
ssize_t writev(int fd, const struct iovec *data, int count)
{
    return written(fd, data, count, 0, 0, 0);
}
ssize_t pwrite(int fd, const void *data, size_t length, off_t at)
{
    return written(fd, ONE, at, 0, 1);
}
ssize_t pwrite64(int fd, const void *data, size_t length, off64_t at)
{
    return written(fd, ONE, at, 0, 1);
}
ssize_t pwritev(int fd, const struct iovec *data, int count, off_t at)
{
    return written(fd, data, count, at, 0, 1);
}
ssize_t pwritev64(int fd, const struct iovec *data, int count, off64_t at)
{
    return written(fd, data, count, at, 0, 1);
}
ssize_t pwritev2(int fd, const struct iovec *data, int count, off_t at, int flags)
{
    return written(fd, data, count, at, flags, 1);
}
ssize_t pwritev64v2(int fd, const struct iovec *data, int count, off64_t at, int flags)
{
    return written(fd, data, count, at, flags, 1);
}

static int cut(int fd, off_t size)
{
    uint64_t inode = file_of(fd);
    if (!inode) {
        return syscall(SYS_ftruncate, fd, size);
    }
    pthread_mutex_lock(&lock);
    int done = syscall(SYS_ftruncate, fd, size);
    if (!done) {
        note('t', inode, 0, size, NULL, NULL, NULL, 0, 0);
    }
    pthread_mutex_unlock(&lock);
    return done;
}
int ftruncate(int fd, off_t size)
{
    return cut(fd, size);
}
int ftruncate64(int fd, off64_t size)
{
    return cut(fd, size);
}

static int synced(int fd, long number)
{
    char link[64], path[PATH_MAX];
    uint64_t inode = file_of(fd), mine;
    if (!inode) {
        return syscall(number, fd);
    }
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    path[length < 0 ? 0 : length] = 0;
    pthread_mutex_lock(&lock);
    mine = ++syncs;
    note('b', inode, mine, getpid(), path, NULL, NULL, 0, 0);
    pthread_mutex_unlock(&lock);
    int done = syscall(number, fd);
    pthread_mutex_lock(&lock);
    if (!done) {
        note('e', inode, mine, getpid(), path, NULL, NULL, 0, 0);
    }
    pthread_mutex_unlock(&lock);
    return done;
}
int fsync(int fd)
{
    return synced(fd, SYS_fsync);
}
int fdatasync(int fd)
{
    return synced(fd, SYS_fdatasync);
}

/* ---- names ---- */

#define NAMED(folder, path, call, kind, made)                        \
    char whole[PATH_MAX];                                            \
    if (!resolve(folder, path, whole))                               \
        return call;                                                 \
    pthread_mutex_lock(&lock);                                       \
    int done = call;                                                 \
    if (!done)                                                       \
        note_name(kind, made ? inode_at(whole) : 0, 0, whole, NULL); \
    pthread_mutex_unlock(&lock);                                     \
    return done;

int mkdirat(int folder, const char *path, mode_t mode)
{
    NAMED(folder, path, (int)syscall(SYS_mkdirat, folder, path, mode), 'd', 1)
}
int mkdir(const char *path, mode_t mode)
{
    return mkdirat(AT_FDCWD, path, mode);
}
int unlinkat(int folder, const char *path, int flags)
{
    NAMED(folder, path, (int)syscall(SYS_unlinkat, folder, path, flags), 'u', 0)
}
int unlink(const char *path)
{
    return unlinkat(AT_FDCWD, path, 0);
}
int rmdir(const char *path)
{
    return unlinkat(AT_FDCWD, path, AT_REMOVEDIR);
}
int remove(const char *path)
{
    struct stat found;
    return unlinkat(AT_FDCWD, path, !lstat(path, &found) && S_ISDIR(found.st_mode) ? AT_REMOVEDIR : 0);
}

int renameat2(int from, const char *old, int to, const char *new, unsigned flags)
{
    char first[PATH_MAX], second[PATH_MAX];
    int known = resolve(from, old, first) | (resolve(to, new, second) << 1);
    if (!known) {
        return syscall(SYS_renameat2, from, old, to, new, flags);
    }
    pthread_mutex_lock(&lock);
    int done = syscall(SYS_renameat2, from, old, to, new, flags);
    if (!done) {
        note_name(known == 3 && !flags ? 'r' : '?', inode_at(second), 0, first, second);
    }
    pthread_mutex_unlock(&lock);
    return done;
}
int renameat(int from, const char *old, int to, const char *new)
{
    return renameat2(from, old, to, new, 0);
}
int rename(const char *old, const char *new)
{
    return renameat2(AT_FDCWD, old, AT_FDCWD, new, 0);
}

int linkat(int from, const char *old, int to, const char *new, int flags)
{
    char second[PATH_MAX];
    NAMED(to, new, (int)syscall(SYS_linkat, from, old, to, new, flags) + (resolve(to, new, second), 0), '?', 0)
}
int link(const char *old, const char *new)
{
    return linkat(AT_FDCWD, old, AT_FDCWD, new, 0);
}
int symlinkat(const char *target, int folder, const char *path)
{
    NAMED(folder, path, (int)syscall(SYS_symlinkat, target, folder, path), '?', 0)
}
int symlink(const char *target, const char *path)
{
    return symlinkat(target, AT_FDCWD, path);
}

/* ---- what would go unseen ---- */

/* SQLite's index of its log may be mapped: the first process to open the database rebuilds it. */
static int is_index(int fd)
{
    char link[64], path[PATH_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    return length > 4 && !memcmp(path + length - 4, "-shm", 4);
}

static void unseen(int fd, const char *what)
{
    uint64_t inode = file_of(fd);
    struct stat found;
    if (!inode || is_index(fd)) {
        return;
    }
    if (!fstat(fd, &found) && !found.st_nlink) {
        return; /* the log's reserve has no name, so no restart finds it */
    }
    pthread_mutex_lock(&lock);
    note_name('?', inode, 0, what, NULL);
    pthread_mutex_unlock(&lock);
}

void *mmap(void *at, size_t length, int protection, int flags, int fd, off_t offset)
{
    if (fd >= 0 && (flags & MAP_SHARED) && (protection & PROT_WRITE)) {
        unseen(fd, "mmap");
    }
    return (void *)syscall(SYS_mmap, at, length, protection, flags, fd, offset);
}
void *mmap64(void *at, size_t length, int protection, int flags, int fd, off64_t offset)
{
    return mmap(at, length, protection, flags, fd, offset);
}
int fallocate(int fd, int mode, off_t offset, off_t length)
{
    unseen(fd, "fallocate");
    return syscall(SYS_fallocate, fd, mode, offset, length);
}
int fallocate64(int fd, int mode, off64_t offset, off64_t length)
{
    return fallocate(fd, mode, offset, length);
}
int posix_fallocate(int fd, off_t offset, off_t length)
{
    return fallocate(fd, 0, offset, length) ? errno : 0;
}
int posix_fallocate64(int fd, off64_t offset, off64_t length)
{
    return posix_fallocate(fd, offset, length);
}
ssize_t sendfile64(int to, int from, off64_t *offset, size_t count)
{
    unseen(to, "sendfile");
    return syscall(SYS_sendfile, to, from, offset, count);
}
ssize_t copy_file_range(int from, off64_t *from_at, int to, off64_t *to_at, size_t length, unsigned flags)
{
    unseen(to, "copy_file_range");
    return syscall(SYS_copy_file_range, from, from_at, to, to_at, length, flags);
}
int truncate(const char *path, off_t size)
{
    int fd = opened(AT_FDCWD, path, O_WRONLY | O_CLOEXEC, 0);
    if (fd < 0) {
        return -1;
    }
    int done = cut(fd, size);
    close(fd);
    return done;
}
int truncate64(const char *path, off64_t size)
{
    return truncate(path, size);
}
