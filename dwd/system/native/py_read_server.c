/* The Python type ReadServer. */
#include "bindings.h"

#include "read_server.h"

struct server_object {
    PyObject base;
    struct read_server server;
};

static struct read_server *server_of(PyObject *object)
{
    return &((struct server_object *)object)->server;
}

static int as_key(PyObject *object, void *key)
{
    if (!PyBytes_Check(object) || PyBytes_GET_SIZE(object) != KEY_BYTES) {
        PyErr_Format(PyExc_ValueError, "a ticket key must have %d bytes", KEY_BYTES);
        return false;
    }
    memcpy(key, PyBytes_AS_STRING(object), KEY_BYTES);
    return true;
}

static PyObject *create(PyTypeObject *type, PyObject *arguments, PyObject *keywords)
{
    PyObject *reader;
    uint8_t key[KEY_BYTES];
    if (!PyArg_ParseTuple(arguments, "O!O&", &place_reader_type, &reader, as_key, key)) {
        return NULL;
    }
    PyObject *self = type->tp_alloc(type, 0);
    if (self != NULL) {
        read_server_init(server_of(self), place_reader_of(reader), key);
    }
    return self;
}

static void destroy(PyObject *object)
{
    read_server_destroy(server_of(object));
    Py_TYPE(object)->tp_free(object);
}

static PyObject *rotate_key(PyObject *object, PyObject *argument)
{
    uint8_t key[KEY_BYTES];
    if (!as_key(argument, key)) {
        return NULL;
    }
    read_server_rotate_key(server_of(object), key);
    Py_RETURN_NONE;
}

static PyObject *serve(PyObject *object, PyObject *arguments)
{
    PyObject *borrowed;
    const uint8_t *holder;
    Py_ssize_t holder_length;
    double idle_s;
    if (!PyArg_ParseTuple(arguments, "Oy#d", &borrowed, &holder, &holder_length, &idle_s)) {
        return NULL;
    }
    struct connection *connection = borrow_connection(borrowed);
    if (connection == NULL) {
        return NULL;
    }
    struct read_request header;
    PyThreadState *thread = PyEval_SaveThread();
    const int error =
        serve_reads(server_of(object), connection, (struct bytes){holder, holder_length}, idle_s, &header);
    PyEval_RestoreThread(thread);
    return_connection(borrowed);
    return error ? raise_connection_error(error) : PyBytes_FromStringAndSize((const char *)&header, sizeof header);
}

static PyObject *counters(PyObject *object, PyObject *unused)
{
    const unsigned long long bytes_served = server_of(object)->bytes_served, refusals = server_of(object)->refusals;
    return Py_BuildValue("KK", bytes_served, refusals);
}

static PyMethodDef methods[] = {
    {"rotate_key", rotate_key, METH_O, NULL},
    {"serve", serve, METH_VARARGS, NULL},
    {"counters", counters, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyTypeObject server_type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "dwd.system.native._native.ReadServer",
    .tp_basicsize = sizeof(struct server_object),
    .tp_new = create,
    .tp_dealloc = destroy,
    .tp_methods = methods,
};

int add_read_server(PyObject *module)
{
    return PyModule_AddType(module, &server_type);
}
