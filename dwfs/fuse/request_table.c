/*
 * The record of the requests that a worker has read, in memory that outlives it. See dwfs/fuse/unanswered.py.
 *
 * The kernel itself copies the start of each request into a slot of the table, so a worker cannot die between reading a
 * request and recording it. Replies are not recorded: before a slot is reused, the kernel is asked whether its request
 * is still unanswered.
 *
 * Only the event loop's thread calls these functions, and all but read_request() need the GIL.
 */
#include "request_table.h"

#define FUSE_USE_VERSION 32
#include <dlfcn.h>
#include <errno.h>
#include <fuse3/fuse_lowlevel.h>
#include <stdbool.h>
#include <sys/uio.h>
#include <unistd.h>

#include "read_diversion.h"

enum { SLOT_BYTES = 512, SLOTS_MIN = 512, BUFFER_BYTES = WRITE_BYTES_MAX + 4096, INTERRUPT_BIT = 1 };

/* The start of a request, and the whole header of a reply. */
struct head {
    uint32_t length;
    int32_t opcode_or_error;
    uint64_t unique;
};

static Py_buffer table;
static size_t cursor;      /* the slot of the latest request; no used slot follows an unused one */
static size_t ring_slots;  /* the cursor wraps here, so that the rest of the table takes no memory */
static size_t passed_over; /* slots of long-running requests since it last wrapped */
static PyObject *repeated; /* the bytes to deliver in place of the kernel's next request */

/* The kernel accepts, and ignores, the reply to an interrupt for as long as the request is unanswered. */
static bool is_unanswered(int device, const struct head *request)
{
    const struct head reply = {.length = sizeof reply, .unique = request->unique | INTERRUPT_BIT};
    return request->unique != 0 && !(request->unique & INTERRUPT_BIT) && write(device, &reply, sizeof reply) >= 0;
}

static void *free_slot(int device)
{
    const size_t capacity = table.len / SLOT_BYTES;
    for (size_t tries = 0; tries < 2 * capacity; tries++) {
        void *slot = (char *)table.buf + cursor * SLOT_BYTES;
        if (!is_unanswered(device, slot)) {
            return slot;
        }
        passed_over += tries > 0;
        if (++cursor == ring_slots) {
            if (passed_over > ring_slots / 2 && 2 * ring_slots <= capacity) {
                ring_slots *= 2;
            } else {
                cursor = passed_over = 0;
            }
        }
    }
    return NULL;
}

/* Returns the length of the request, or a negative errno. */
static int read_request(int device, char *buffer)
{
    void *slot = free_slot(device);
    if (slot == NULL) {
        return -ENOBUFS;
    }
    const struct iovec parts[] = {{slot, SLOT_BYTES}, {buffer + SLOT_BYTES, BUFFER_BYTES - SLOT_BYTES}};
    ssize_t length = readv(device, parts, 2);
    if (length < 0) {
        return errno == ENOENT ? -EINTR : -errno; /* ENOENT: the request was withdrawn */
    }
    memcpy(buffer, slot, length < SLOT_BYTES ? length : SLOT_BYTES);
    return length;
}

static int take_repeated(char *buffer)
{
    int length = PyBytes_GET_SIZE(repeated);
    memcpy(buffer, PyBytes_AS_STRING(repeated), length);
    Py_CLEAR(repeated);
    return length;
}

/* Replaces the function of libfuse. As there, the buffer's memory is allocated on first use and pyfuse3 frees it. */
__attribute__((visibility("default"))) int fuse_session_receive_buf(struct fuse_session *session,
                                                                    struct fuse_buf *buffer)
{
    if (table.obj == NULL) {
        __typeof__(fuse_session_receive_buf) *next = dlsym(RTLD_NEXT, "fuse_session_receive_buf");
        return next(session, buffer);
    }
    if (buffer->mem == NULL && (buffer->mem = malloc(BUFFER_BYTES)) == NULL) {
        return -ENOMEM;
    }
    const int device = fuse_session_fd(session);
    const int length = repeated != NULL
                           ? take_repeated(buffer->mem)
                           : divert_reads(device, buffer->mem, read_request(device, buffer->mem), read_request);
    if (length == -ENODEV) { /* the file system has been unmounted */
        fuse_session_exit(session);
        return 0;
    }
    buffer->size = length > 0 ? length : 0;
    return length;
}

PyObject *py_record_requests(PyObject *module, PyObject *memory)
{
    PyBuffer_Release(&table);
    if (PyObject_GetBuffer(memory, &table, PyBUF_WRITABLE) < 0) {
        return NULL;
    }
    if (table.len < SLOTS_MIN * SLOT_BYTES) {
        PyBuffer_Release(&table);
        return PyErr_Format(PyExc_ValueError, "the table must have at least %d slots", SLOTS_MIN);
    }
    cursor = passed_over = 0;
    ring_slots = SLOTS_MIN;
    Py_RETURN_NONE;
}

PyObject *py_repeat(PyObject *module, PyObject *message)
{
    if (!PyBytes_Check(message) || PyBytes_GET_SIZE(message) > BUFFER_BYTES) {
        return PyErr_Format(PyExc_ValueError, "a request must be a string of at most %d bytes", BUFFER_BYTES);
    }
    Py_XSETREF(repeated, Py_NewRef(message));
    Py_RETURN_NONE;
}

PyObject *py_read_request(PyObject *module, PyObject *device)
{
    int descriptor = PyObject_AsFileDescriptor(device);
    if (descriptor < 0) {
        return NULL;
    }
    char *buffer = malloc(BUFFER_BYTES);
    int length = buffer == NULL ? -ENOMEM : read_request(descriptor, buffer);
    errno = -length;
    PyObject *message = length < 0 ? PyErr_SetFromErrno(PyExc_OSError) : PyBytes_FromStringAndSize(buffer, length);
    free(buffer);
    return message;
}
