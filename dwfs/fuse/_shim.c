/*
 * The FUSE operations and request fields that pyfuse3 does not expose. See dwfs/fuse/shim.py.
 *
 * This library is loaded with RTLD_GLOBAL before pyfuse3, so pyfuse3 calls the session functions defined here. They
 * complete its operations table and then call libfuse. Only public libfuse structures and the kernel's request header
 * are used.
 *
 * Requests are processed one at a time on the event loop's thread. A callback records its request in static storage,
 * and Python collects it before the next request is read.
 */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#define FUSE_USE_VERSION 32
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fuse3/fuse_lowlevel.h>
#include <stdbool.h>
#include <stddef.h>
#include <sys/file.h>
#include <unistd.h>

#include "read_diversion.h"
#include "request_table.h"

#define EXPORTED __attribute__((visibility("default")))

/* From linux/fuse.h, which may be older than the running kernel. */
enum { OPCODE_ACCESS = 34, OPCODE_CREATE = 35, OPCODE_SYNCFS = 50, OPCODE_TMPFILE = 51 };
struct request_head {
    uint32_t length;
    uint32_t opcode;
    uint64_t unique, node;
    uint32_t uid, gid, thread;
};

static struct fuse_lowlevel_ops original; /* pyfuse3's handlers */
static bool is_active;
static bool forwards_locks = true;
static PyObject *on_interrupt, *cached_lookup, *cached_getattr;

/* The request that Python has not collected yet. */
static struct {
    const char *name;
    fuse_req_t request;
    int count;
    uint64_t arguments[7];
} pending;

/* Fields of the latest request that pyfuse3 drops. */
static uint32_t last_opcode;
static uint32_t last_thread;
static int last_write_flags;
static int last_xattr_flags;
static uint64_t last_lock_owner;
static pid_t last_closer;
static uint64_t last_statfs_inode;

#define DEFER(name, request, ...)                                              \
    do {                                                                       \
        const uint64_t values[] = {__VA_ARGS__};                               \
        defer(name, request, values, (int)(sizeof values / sizeof values[0])); \
    } while (0)

static void defer(const char *name, fuse_req_t request, const uint64_t *arguments, int count)
{
    if (pending.name != NULL) { /* the caller would otherwise wait forever */
        fuse_reply_err(pending.request, EIO);
    }
    pending.name = name;
    pending.request = request;
    pending.count = count;
    memcpy(pending.arguments, arguments, count * sizeof arguments[0]);
}

/* Operations that pyfuse3 lacks */

static void on_getlk(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file, struct flock *lock)
{
    DEFER("getlk", request, file->fh, file->lock_owner, lock->l_type, lock->l_start, lock->l_len);
}

static void on_setlk(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file, struct flock *lock, int waits)
{
    DEFER("setlk", request, file->fh, file->lock_owner, lock->l_type, lock->l_start, lock->l_len, lock->l_pid, waits);
}

static void on_flock(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file, int operation)
{
    int type = operation & LOCK_UN ? F_UNLCK : operation & LOCK_EX ? F_WRLCK : F_RDLCK;
    DEFER("flock", request, file->fh, file->lock_owner, type, !(operation & LOCK_NB));
}

static void on_fallocate(fuse_req_t request, fuse_ino_t inode, int mode, off_t offset, off_t length,
                         struct fuse_file_info *file)
{
    DEFER("fallocate", request, file->fh, mode, offset, length);
}

static void on_lseek(fuse_req_t request, fuse_ino_t inode, off_t offset, int whence, struct fuse_file_info *file)
{
    DEFER("lseek", request, file->fh, offset, whence);
}

static void on_copy_file_range(fuse_req_t request, fuse_ino_t source, off_t source_offset,
                               struct fuse_file_info *source_file, fuse_ino_t target, off_t target_offset,
                               struct fuse_file_info *target_file, size_t length, int flags)
{
    DEFER("copy_file_range", request, target_file->fh, target_offset, source_file->fh, source_offset, length);
}

/* Operations of pyfuse3 with fields that it drops */

static void on_access(fuse_req_t request, fuse_ino_t inode, int mask)
{
    if (last_opcode == OPCODE_SYNCFS) {
        const uint64_t none = 0;
        defer("syncfs", request, &none, 0);
    } else {
        original.access(request, inode, mask);
    }
}

static void on_write_buf(fuse_req_t request, fuse_ino_t inode, struct fuse_bufvec *data, off_t offset,
                         struct fuse_file_info *file)
{
    last_write_flags = file->writepage ? -1 : file->flags;
    original.write_buf(request, inode, data, offset, file);
}

static void on_flush(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file)
{
    last_lock_owner = file->lock_owner;
    last_closer = fuse_req_ctx(request)->pid;
    original.flush(request, inode, file);
}

static void on_statfs(fuse_req_t request, fuse_ino_t inode)
{
    last_statfs_inode = inode;
    original.statfs(request, inode);
}

/* pyfuse3 would implement the flags with a separate getxattr, which is not atomic. */
static void on_setxattr(fuse_req_t request, fuse_ino_t inode, const char *name, const char *value, size_t size,
                        int flags)
{
    last_xattr_flags = flags;
    original.setxattr(request, inode, name, value, size, 0);
}

/* Requests that the caches may be able to answer; see dwfs/fuse/cached_replies.py */

enum { NS_PER_S = 1000000000 };

static struct timespec as_timespec(long long nanoseconds)
{
    long long seconds = nanoseconds / NS_PER_S, rest = nanoseconds % NS_PER_S;
    return (struct timespec){.tv_sec = seconds - (rest < 0), .tv_nsec = rest < 0 ? rest + NS_PER_S : rest};
}

/* Consume the result of a callback. Returns false if pyfuse3 must handle the request. */
static bool take_entry(PyObject *result, PyObject *callback, struct fuse_entry_param *entry)
{
    unsigned long long number = 0, mode = 0, links = 0, uid = 0, gid = 0, device = 0, size = 0, blocks = 0, block = 0;
    long long atime = 0, mtime = 0, ctime = 0;
    bool is_cached =
        result != NULL && result != Py_None &&
        PyArg_ParseTuple(result, "d|dKKKKKKKKKLLL", &entry->entry_timeout, &entry->attr_timeout, &number, &mode, &links,
                         &uid, &gid, &device, &size, &blocks, &block, &atime, &mtime, &ctime);
    if (PyErr_Occurred()) { /* the handler runs the same code, and ends the mount if that fails again */
        PyErr_WriteUnraisable(callback);
    }
    Py_XDECREF(result);
    entry->ino = number;
    entry->attr = (struct stat){
        .st_ino = number,
        .st_mode = mode,
        .st_nlink = links,
        .st_uid = uid,
        .st_gid = gid,
        .st_rdev = device,
        .st_size = size,
        .st_blocks = blocks,
        .st_blksize = block,
        .st_atim = as_timespec(atime),
        .st_mtim = as_timespec(mtime),
        .st_ctim = as_timespec(ctime),
    };
    return is_cached;
}

/* A reply fails only if the file system has been unmounted, and libfuse reports that itself. */
static void on_lookup(fuse_req_t request, fuse_ino_t parent, const char *name)
{
    struct fuse_entry_param entry = {0};
    PyGILState_STATE state = PyGILState_Ensure();
    bool is_cached =
        cached_lookup != NULL &&
        take_entry(PyObject_CallFunction(cached_lookup, "KyI", (unsigned long long)parent, name, last_thread),
                   cached_lookup, &entry);
    PyGILState_Release(state);
    if (is_cached) {
        fuse_reply_entry(request, &entry);
    } else {
        original.lookup(request, parent, name);
    }
}

static void on_getattr(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file)
{
    struct fuse_entry_param entry = {0};
    PyGILState_STATE state = PyGILState_Ensure();
    bool is_cached = cached_getattr != NULL &&
                     take_entry(PyObject_CallFunction(cached_getattr, "KI", (unsigned long long)inode, last_thread),
                                cached_getattr, &entry);
    PyGILState_Release(state);
    if (is_cached) {
        fuse_reply_attr(request, &entry.attr, entry.attr_timeout);
    } else {
        original.getattr(request, inode, file);
    }
}

/* pyfuse3 replies with a copy of the structure that it receives. */
static void on_open(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file)
{
#if FUSE_VERSION >= FUSE_MAKE_VERSION(3, 11)
    file->noflush = !forwards_locks && (file->flags & (O_ACCMODE | O_TRUNC)) == O_RDONLY;
#endif
    original.open(request, inode, file);
}

/*
 * The kernel abandons read-ahead while it has this many background requests, and later reads the pages one by one. Four
 * streams reach its default of 9.
 */
#define CONGESTION_THRESHOLD 48

/*
 * Reads that programs wait for are background requests too, so stalled read-ahead must leave room for them. The limit
 * stays below the number of workers (dwfs/fuse/session.py), so that other requests are still served.
 */
#define BACKGROUND_REQUESTS_MAX 128

static void on_init(void *data, struct fuse_conn_info *connection)
{
    connection->congestion_threshold = CONGESTION_THRESHOLD;
    connection->max_background = BACKGROUND_REQUESTS_MAX;
    connection->max_write = WRITE_BYTES_MAX;
    original.init(data, connection);
}

/* The libfuse functions that pyfuse3 calls */

static struct fuse_lowlevel_ops completed(const struct fuse_lowlevel_ops *given, size_t size)
{
    struct fuse_lowlevel_ops all = {0};
    memcpy(&all, given, size < sizeof all ? size : sizeof all);
    if (all.flush == on_flush) { /* one of libfuse's constructors has called the other */
        return all;
    }
    if (!all.access || !all.write_buf || !all.flush || !all.setxattr || !all.statfs || !all.lookup || !all.getattr ||
        !all.open || !all.init) { /* not a known pyfuse3 */
        return all;
    }
    original = all;
    all.init = on_init;
    all.lookup = on_lookup;
    all.getattr = on_getattr;
    all.open = on_open;
    all.access = on_access;
    all.write_buf = on_write_buf;
    all.flush = on_flush;
    all.setxattr = on_setxattr;
    all.statfs = on_statfs;
    all.fallocate = on_fallocate;
    all.lseek = on_lseek;
    all.copy_file_range = on_copy_file_range;
    if (forwards_locks) { /* libfuse negotiates locks with the kernel if these are set */
        all.getlk = on_getlk;
        all.setlk = on_setlk;
        all.flock = on_flock;
    }
    is_active = true;
    return all;
}

/* Assembler labels are needed because libfuse 3.17 defines these names as macros or with private types. */
EXPORTED struct fuse_session *new_session(struct fuse_args *, const struct fuse_lowlevel_ops *, size_t,
                                          void *) __asm__("fuse_session_new");
EXPORTED struct fuse_session *new_versioned_session(struct fuse_args *, const struct fuse_lowlevel_ops *, size_t,
                                                    void *, void *) __asm__("fuse_session_new_versioned");
EXPORTED void process_buffer(struct fuse_session *, const struct fuse_buf *) __asm__("fuse_session_process_buf");

struct fuse_session *new_session(struct fuse_args *arguments, const struct fuse_lowlevel_ops *given, size_t size,
                                 void *data)
{
    __typeof__(new_session) *next = dlsym(RTLD_NEXT, "fuse_session_new");
    struct fuse_lowlevel_ops all = completed(given, size);
    return next ? next(arguments, &all, sizeof all, data) : NULL;
}

struct fuse_session *new_versioned_session(struct fuse_args *arguments, const struct fuse_lowlevel_ops *given,
                                           size_t size, void *version, void *data)
{
    __typeof__(new_versioned_session) *next = dlsym(RTLD_NEXT, "fuse_session_new_versioned");
    struct fuse_lowlevel_ops all = completed(given, size);
    return next ? next(arguments, &all, sizeof all, version, data) : NULL;
}

/*
 * Older versions of libfuse reject TMPFILE and SYNCFS, so they are presented as requests with the same layout and
 * reply. TMPFILE becomes a CREATE whose flags include O_TMPFILE.
 */
void process_buffer(struct fuse_session *session, const struct fuse_buf *buffer)
{
    static __typeof__(process_buffer) *next;
    if (next == NULL) {
        next = dlsym(RTLD_NEXT, "fuse_session_process_buf");
    }
    last_opcode = 0;
    if (is_active && !(buffer->flags & FUSE_BUF_IS_FD) && buffer->size >= sizeof(struct request_head)) {
        struct request_head *head = buffer->mem;
        last_opcode = head->opcode;
        last_thread = head->thread;
        if (last_opcode == OPCODE_TMPFILE) {
            head->opcode = OPCODE_CREATE;
        } else if (last_opcode == OPCODE_SYNCFS) {
            head->opcode = OPCODE_ACCESS;
        }
    }
    next(session, buffer);
}

/* The Python module; _shim.pyi describes its functions. */

static PyObject *py_is_active(PyObject *module, PyObject *unused)
{
    return PyBool_FromLong(is_active);
}

static PyObject *py_write_flags(PyObject *module, PyObject *unused)
{
    return PyLong_FromLong(last_write_flags);
}

static PyObject *py_xattr_flags(PyObject *module, PyObject *unused)
{
    return PyLong_FromLong(last_xattr_flags);
}

static PyObject *py_lock_owner(PyObject *module, PyObject *unused)
{
    return PyLong_FromLongLong(last_lock_owner);
}

static PyObject *py_closer(PyObject *module, PyObject *unused)
{
    return PyLong_FromLong(last_closer);
}

static PyObject *py_statfs_inode(PyObject *module, PyObject *unused)
{
    return PyLong_FromUnsignedLongLong(last_statfs_inode);
}

static PyObject *py_thread(PyObject *module, PyObject *unused)
{
    return PyLong_FromUnsignedLong(last_thread);
}

static int write_notifications(int descriptor, const char *next, const char *end)
{
    uint32_t length;
    while (end - next >= (ptrdiff_t)sizeof length) {
        memcpy(&length, next, sizeof length);
        if (length < sizeof length || length > end - next) {
            return EINVAL;
        }
        if (write(descriptor, next, length) >= 0 || errno == ENOENT) { /* ENOENT: the kernel has not cached it */
            next += length;
        } else if (errno != EINTR) {
            return errno;
        }
    }
    return 0;
}

static PyObject *py_notify(PyObject *module, PyObject *arguments)
{
    int descriptor, status;
    const char *messages;
    Py_ssize_t size;
    if (!PyArg_ParseTuple(arguments, "iy#", &descriptor, &messages, &size)) {
        return NULL;
    }
    Py_BEGIN_ALLOW_THREADS
    status = write_notifications(descriptor, messages, messages + size);
    Py_END_ALLOW_THREADS
    return PyLong_FromLong(status);
}

static PyObject *py_configure(PyObject *module, PyObject *arguments)
{
    int locks;
    PyObject *callback;
    if (!PyArg_ParseTuple(arguments, "pO", &locks, &callback)) {
        return NULL;
    }
    forwards_locks = locks;
    Py_XSETREF(on_interrupt, Py_NewRef(callback));
    Py_RETURN_NONE;
}

static PyObject *py_answer_from(PyObject *module, PyObject *arguments)
{
    PyObject *lookup, *getattr;
    if (!PyArg_ParseTuple(arguments, "OO", &lookup, &getattr)) {
        return NULL;
    }
    Py_XSETREF(cached_lookup, Py_NewRef(lookup));
    Py_XSETREF(cached_getattr, Py_NewRef(getattr));
    Py_RETURN_NONE;
}

static PyObject *py_take(PyObject *module, PyObject *unused)
{
    if (pending.name == NULL) {
        Py_RETURN_NONE;
    }
    PyObject *arguments = PyTuple_New(pending.count);
    for (int i = 0; arguments != NULL && i < pending.count; i++) {
        PyObject *value = PyLong_FromLongLong((int64_t)pending.arguments[i]);
        if (value == NULL) {
            Py_CLEAR(arguments);
        } else {
            PyTuple_SET_ITEM(arguments, i, value);
        }
    }
    const char *name = pending.name;
    pending.name = NULL;
    return Py_BuildValue("sNN", name, PyLong_FromVoidPtr(pending.request), arguments);
}

static int as_request(PyObject *number, fuse_req_t *request)
{
    *request = PyLong_AsVoidPtr(number);
    return !PyErr_Occurred();
}

static PyObject *py_caller(PyObject *module, PyObject *number)
{
    fuse_req_t request;
    if (!as_request(number, &request)) {
        return NULL;
    }
    const struct fuse_ctx *context = fuse_req_ctx(request);
    return Py_BuildValue("iII", context->pid, context->uid, context->gid);
}

static void interrupted(fuse_req_t request, void *unused)
{
    PyGILState_STATE state = PyGILState_Ensure();
    PyObject *result = PyObject_CallFunction(on_interrupt, "N", PyLong_FromVoidPtr(request));
    if (result == NULL) {
        PyErr_WriteUnraisable(on_interrupt);
    }
    Py_XDECREF(result);
    PyGILState_Release(state);
}

static PyObject *py_watch(PyObject *module, PyObject *number)
{
    fuse_req_t request;
    if (!as_request(number, &request)) {
        return NULL;
    }
    fuse_req_interrupt_func(request, interrupted, NULL);
    Py_RETURN_NONE;
}

static PyObject *py_reply_status(PyObject *module, PyObject *arguments)
{
    fuse_req_t request;
    int error;
    if (!PyArg_ParseTuple(arguments, "O&i", as_request, &request, &error)) {
        return NULL;
    }
    return PyLong_FromLong(fuse_reply_err(request, error));
}

static PyObject *py_reply_offset(PyObject *module, PyObject *arguments)
{
    fuse_req_t request;
    long long offset;
    if (!PyArg_ParseTuple(arguments, "O&L", as_request, &request, &offset)) {
        return NULL;
    }
    return PyLong_FromLong(fuse_reply_lseek(request, offset));
}

static PyObject *py_reply_length(PyObject *module, PyObject *arguments)
{
    fuse_req_t request;
    Py_ssize_t length;
    if (!PyArg_ParseTuple(arguments, "O&n", as_request, &request, &length)) {
        return NULL;
    }
    return PyLong_FromLong(fuse_reply_write(request, length));
}

static PyObject *py_reply_lock(PyObject *module, PyObject *arguments)
{
    fuse_req_t request;
    int type, pid;
    long long start, length;
    if (!PyArg_ParseTuple(arguments, "O&(iLLi)", as_request, &request, &type, &start, &length, &pid)) {
        return NULL;
    }
    struct flock lock = {.l_type = type, .l_whence = SEEK_SET, .l_start = start, .l_len = length, .l_pid = pid};
    return PyLong_FromLong(fuse_reply_lock(request, &lock));
}

static PyMethodDef functions[] = {
    {"configure", py_configure, METH_VARARGS, NULL},
    {"answer_from", py_answer_from, METH_VARARGS, NULL},
    {"is_active", py_is_active, METH_NOARGS, NULL},
    {"write_flags", py_write_flags, METH_NOARGS, NULL},
    {"xattr_flags", py_xattr_flags, METH_NOARGS, NULL},
    {"lock_owner", py_lock_owner, METH_NOARGS, NULL},
    {"closer", py_closer, METH_NOARGS, NULL},
    {"statfs_inode", py_statfs_inode, METH_NOARGS, NULL},
    {"thread", py_thread, METH_NOARGS, NULL},
    {"notify", py_notify, METH_VARARGS, NULL},
    {"record_requests", py_record_requests, METH_O, NULL},
    {"read_request", py_read_request, METH_O, NULL},
    {"repeat", py_repeat, METH_O, NULL},
    {"divert_reads", py_divert_reads, METH_VARARGS, NULL},
    {"take", py_take, METH_NOARGS, NULL},
    {"caller", py_caller, METH_O, NULL},
    {"watch", py_watch, METH_O, NULL},
    {"reply_status", py_reply_status, METH_VARARGS, NULL},
    {"reply_offset", py_reply_offset, METH_VARARGS, NULL},
    {"reply_length", py_reply_length, METH_VARARGS, NULL},
    {"reply_lock", py_reply_lock, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_shim", .m_size = -1, .m_methods = functions};

PyMODINIT_FUNC PyInit__shim(void)
{
    return PyModule_Create(&definition);
}
