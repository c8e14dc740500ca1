/* The Python type KernelReads. */
#include "bindings.h"

#include "kernel_reads.h"

enum { COLLECTED_WINDOWS_MAX = 1024 }; /* the others stay marked for the next collection */

struct reads_object {
    PyObject base;
    struct kernel_reads *reads;
};

static struct kernel_reads *reads_of(PyObject *object)
{
    return ((struct reads_object *)object)->reads;
}

static PyObject *create(PyTypeObject *type, PyObject *arguments, PyObject *keywords)
{
    PyObject *reader;
    int device, wakeup;
    if (!PyArg_ParseTuple(arguments, "O!ii", &place_reader_type, &reader, &device, &wakeup)) {
        return NULL;
    }
    struct reads_object *self = (struct reads_object *)type->tp_alloc(type, 0);
    if (self && !(self->reads = kernel_reads_new(place_reader_of(reader), device, wakeup))) {
        Py_DECREF(self);
        return PyErr_NoMemory();
    }
    return (PyObject *)self;
}

static void destroy(PyObject *object)
{
    if (reads_of(object) != NULL) {
        kernel_reads_release(reads_of(object));
    }
    Py_TYPE(object)->tp_free(object);
}

static void release_capsule(PyObject *capsule)
{
    Py_XDECREF(PyCapsule_GetContext(capsule));
}

static PyObject *py_capsule(PyObject *object, PyObject *unused)
{
    PyObject *capsule = PyCapsule_New(kernel_reads_offer(reads_of(object)), READ_OFFER_CAPSULE, release_capsule);
    if (capsule != NULL) {
        PyCapsule_SetContext(capsule, Py_NewRef(object));
    }
    return capsule;
}

static PyObject *py_offer(PyObject *object, PyObject *arguments)
{
    const char *request;
    Py_ssize_t length;
    if (!PyArg_ParseTuple(arguments, "y#", &request, &length)) {
        return NULL;
    }
    struct read_offer *offer = kernel_reads_offer(reads_of(object));
    return PyBool_FromLong(offer->offer(offer, request, length));
}

static PyObject *py_grant(PyObject *object, PyObject *arguments)
{
    unsigned long long handle, size;
    double until;
    if (!PyArg_ParseTuple(arguments, "KKd", &handle, &size, &until)) {
        return NULL;
    }
    const bool is_put = put_grant(kernel_reads_lock_grants(reads_of(object)), handle, size, until);
    kernel_reads_unlock_grants(reads_of(object));
    return is_put ? Py_NewRef(Py_None) : PyErr_NoMemory();
}

static PyObject *py_withdraw(PyObject *object, PyObject *arguments)
{
    unsigned long long handle;
    if (!PyArg_ParseTuple(arguments, "K", &handle)) {
        return NULL;
    }
    remove_grant(kernel_reads_lock_grants(reads_of(object)), handle);
    kernel_reads_unlock_grants(reads_of(object));
    Py_RETURN_NONE;
}

static PyObject *py_set_window(PyObject *object, PyObject *arguments)
{
    unsigned long long handle, index;
    PyObject *map = NULL;
    double until = 0;
    if (!PyArg_ParseTuple(arguments, "KK|O!d", &handle, &index, &extent_map_type, &map, &until)) {
        return NULL;
    }
    struct grant *grant = find_grant(kernel_reads_lock_grants(reads_of(object)), handle);
    const bool is_put = grant != NULL && put_window(grant, index, map ? extent_map_of(map) : NULL, until);
    kernel_reads_unlock_grants(reads_of(object));
    return is_put ? Py_NewRef(Py_None)
                  : PyErr_Format(grant ? PyExc_MemoryError : PyExc_KeyError, "handle %llu", handle);
}

static PyObject *py_collect(PyObject *object, PyObject *arguments)
{
    unsigned long long handle;
    if (!PyArg_ParseTuple(arguments, "K", &handle)) {
        return NULL;
    }
    struct usage usage = {0};
    uint64_t indexes[COLLECTED_WINDOWS_MAX];
    size_t count = 0;
    struct grant *grant = find_grant(kernel_reads_lock_grants(reads_of(object)), handle);
    if (grant != NULL) {
        usage = grant->usage;
        grant->usage = (struct usage){.peak_bytes = grant->pending_bytes};
        count = collect_windows(grant, indexes, COLLECTED_WINDOWS_MAX);
    }
    kernel_reads_unlock_grants(reads_of(object));
    PyObject *windows = PyList_New(0);
    for (size_t i = 0; windows && i < count; i++) {
        windows = appended(windows, PyLong_FromUnsignedLongLong(indexes[i]));
    }
    return Py_BuildValue("(KKKKd)N", usage.reads, usage.bytes, usage.regular_reads, usage.peak_bytes, usage.seconds,
                         windows);
}

static PyObject *py_take_back(PyObject *object, PyObject *arguments)
{
    double timeout_s;
    if (!PyArg_ParseTuple(arguments, "d", &timeout_s)) {
        return NULL;
    }
    struct returned_read returned[JOBS_MAX];
    const size_t count = kernel_reads_take_back(reads_of(object), timeout_s, returned);
    PyObject *list = PyList_New(0);
    for (const struct returned_read *read = returned; list && read < returned + count; read++) {
        list = appended(list, Py_BuildValue("y#KKi", read->request, (Py_ssize_t)sizeof read->request, read->handle,
                                            read->offset, read->error));
    }
    return list;
}

static PyObject *py_pending(PyObject *object, PyObject *unused)
{
    return PyLong_FromLong(kernel_reads_pending(reads_of(object)));
}

static PyObject *py_rest(PyObject *object, PyObject *unused)
{
    return PyBool_FromLong(kernel_reads_rest(reads_of(object)));
}

static PyObject *py_stop(PyObject *object, PyObject *unused)
{
    kernel_reads_stop(reads_of(object));
    Py_RETURN_NONE;
}

static PyMethodDef methods[] = {
    {"capsule", py_capsule, METH_NOARGS, NULL},
    {"offer", py_offer, METH_VARARGS, NULL},
    {"grant", py_grant, METH_VARARGS, NULL},
    {"withdraw", py_withdraw, METH_VARARGS, NULL},
    {"set_window", py_set_window, METH_VARARGS, NULL},
    {"collect", py_collect, METH_VARARGS, NULL},
    {"take_back", py_take_back, METH_VARARGS, NULL},
    {"pending", py_pending, METH_NOARGS, NULL},
    {"rest", py_rest, METH_NOARGS, NULL},
    {"stop", py_stop, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyTypeObject reads_type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "dwd.system.native._native.KernelReads",
    .tp_basicsize = sizeof(struct reads_object),
    .tp_new = create,
    .tp_dealloc = destroy,
    .tp_methods = methods,
};

int add_kernel_reads(PyObject *module)
{
    return PyModule_AddType(module, &reads_type);
}
