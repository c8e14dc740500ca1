/* The Python type Connection. The GIL guards the fields of the object. */
#include "bindings.h"

#include <errno.h>

struct connection_object {
    PyObject base;
    struct connection *connection; /* NULL once it is closed and not borrowed */
    struct traffic final_traffic;
    bool is_borrowed, is_closed;
};

static PyTypeObject connection_type;

PyObject *raise_connection_error(int error)
{
    PyObject *exception = PyObject_CallFunction(PyExc_OSError, "is", error, connection_strerror(error));
    if (exception) {
        PyErr_SetObject((PyObject *)Py_TYPE(exception), exception);
        Py_DECREF(exception);
    }
    return NULL;
}

static void close_object(struct connection_object *self)
{
    self->is_closed = true;
    if (self->is_borrowed) {
        connection_interrupt(self->connection);
    } else if (self->connection) {
        self->final_traffic = connection_traffic(self->connection);
        connection_free(self->connection);
        self->connection = NULL;
    }
}

struct connection *borrow_connection(PyObject *object)
{
    if (!Py_IS_TYPE(object, &connection_type)) {
        PyErr_SetString(PyExc_TypeError, "expected a Connection");
        return NULL;
    }
    struct connection_object *self = (struct connection_object *)object;
    if (self->is_closed) {
        raise_connection_error(ECONNABORTED);
        return NULL;
    }
    if (self->is_borrowed) {
        PyErr_SetString(PyExc_RuntimeError, "another thread is using the connection");
        return NULL;
    }
    self->is_borrowed = true;
    Py_INCREF(object);
    return self->connection;
}

void return_connection(PyObject *object)
{
    struct connection_object *self = (struct connection_object *)object;
    self->is_borrowed = false;
    if (self->is_closed) {
        close_object(self);
    }
    Py_DECREF(object);
}

/* Returns a borrowed connection, and closes it if the call failed. */
static PyObject *finish_call(PyObject *object, int error)
{
    ((struct connection_object *)object)->is_closed |= error != 0;
    return_connection(object);
    return error ? raise_connection_error(error) : Py_NewRef(Py_None);
}

static PyObject *wrap(struct connection *connection)
{
    struct connection_object *self = (struct connection_object *)PyType_GenericAlloc(&connection_type, 0);
    if (self) {
        self->connection = connection;
    } else {
        connection_free(connection);
    }
    return (PyObject *)self;
}

static PyObject *dial(PyObject *unused, PyObject *arguments)
{
    PyObject *object;
    SSL_CTX *context;
    const char *host;
    int port;
    double deadline;
    if (!PyArg_ParseTuple(arguments, "Osid", &object, &host, &port, &deadline) || !(context = context_of(object))) {
        return NULL;
    }
    struct connection *connection;
    PyThreadState *thread = PyEval_SaveThread();
    const int error = connection_dial(context, host, port, deadline, &connection);
    PyEval_RestoreThread(thread);
    return error ? raise_connection_error(error) : wrap(connection);
}

static PyObject *adopt(PyObject *unused, PyObject *arguments)
{
    PyObject *object;
    SSL_CTX *context;
    int descriptor;
    if (!PyArg_ParseTuple(arguments, "Oi", &object, &descriptor) || !(context = context_of(object))) {
        return NULL;
    }
    struct connection *connection;
    const int error = connection_adopt(context, descriptor, &connection);
    return error ? raise_connection_error(error) : wrap(connection);
}

static PyObject *handshake(PyObject *object, PyObject *arguments)
{
    struct connection *connection;
    double deadline;
    if (!PyArg_ParseTuple(arguments, "d", &deadline) || !(connection = borrow_connection(object))) {
        return NULL;
    }
    PyThreadState *thread = PyEval_SaveThread();
    const int error = connection_handshake(connection, deadline);
    PyEval_RestoreThread(thread);
    return finish_call(object, error);
}

static PyObject *send_vectors(PyObject *object, const struct iovec *vectors, int count, double deadline)
{
    struct connection *connection = borrow_connection(object);
    if (!connection) {
        return NULL;
    }
    PyThreadState *thread = PyEval_SaveThread();
    const int error = connection_send(connection, vectors, count, deadline);
    PyEval_RestoreThread(thread);
    return finish_call(object, error);
}

static PyObject *send_parts(PyObject *object, PyObject *arguments)
{
    PyObject *sequence, *parts;
    double deadline;
    if (!PyArg_ParseTuple(arguments, "Od", &sequence, &deadline) || !(parts = PySequence_Tuple(sequence))) {
        return NULL;
    }
    const Py_ssize_t count = PyTuple_GET_SIZE(parts);
    Py_buffer *views = PyMem_New(Py_buffer, count);
    struct iovec *vectors = PyMem_New(struct iovec, count);
    PyObject *result = NULL;
    int held = 0;
    if (views && vectors && count <= INT_MAX) {
        for (; held < count && !PyObject_GetBuffer(PyTuple_GET_ITEM(parts, held), &views[held], PyBUF_SIMPLE); held++) {
            vectors[held] = (struct iovec){views[held].buf, (size_t)views[held].len};
        }
        result = held == count ? send_vectors(object, vectors, held, deadline) : NULL;
    } else {
        PyErr_NoMemory();
    }
    while (held) {
        PyBuffer_Release(&views[--held]);
    }
    PyMem_Free(vectors);
    PyMem_Free(views);
    Py_DECREF(parts);
    return result;
}

static PyObject *fill(PyObject *object, void *buffer, Py_ssize_t length, double deadline)
{
    struct connection *connection = borrow_connection(object);
    if (!connection) {
        return NULL;
    }
    /* Taking the GIL back costs more than copying the rest of a record. */
    PyThreadState *thread = (size_t)length > connection_pending(connection) ? PyEval_SaveThread() : NULL;
    const int error = connection_receive(connection, buffer, (size_t)length, deadline);
    if (thread) {
        PyEval_RestoreThread(thread);
    }
    return finish_call(object, error);
}

static PyObject *receive_into(PyObject *object, PyObject *arguments)
{
    Py_buffer view;
    double deadline;
    if (!PyArg_ParseTuple(arguments, "w*d", &view, &deadline)) {
        return NULL;
    }
    PyObject *result = fill(object, view.buf, view.len, deadline);
    PyBuffer_Release(&view);
    return result;
}

static PyObject *receive(PyObject *object, PyObject *arguments)
{
    Py_ssize_t length;
    double deadline;
    if (!PyArg_ParseTuple(arguments, "nd", &length, &deadline)) {
        return NULL;
    }
    if (length < 0) {
        return PyErr_Format(PyExc_ValueError, "length %zd is negative", length);
    }
    PyObject *bytes = PyBytes_FromStringAndSize(NULL, length);
    PyObject *result = bytes ? fill(object, PyBytes_AS_STRING(bytes), length, deadline) : NULL;
    if (!result) {
        Py_CLEAR(bytes);
    }
    Py_XDECREF(result);
    return bytes;
}

static PyObject *peer_certificate(PyObject *object, PyObject *unused)
{
    const struct connection *connection = borrow_connection(object);
    if (!connection) {
        return NULL;
    }
    const X509 *certificate = connection_peer(connection);
    unsigned char *der = NULL;
    const int length = certificate ? i2d_X509(certificate, &der) : 0;
    return_connection(object);
    PyObject *result = length > 0 ? PyBytes_FromStringAndSize((char *)der, length) : raise_connection_error(ENOTCONN);
    OPENSSL_free(der);
    return result;
}

static PyObject *is_quiet(PyObject *object, PyObject *unused)
{
    const struct connection_object *self = (struct connection_object *)object;
    return PyBool_FromLong(!self->is_closed && !self->is_borrowed && connection_is_quiet(self->connection));
}

static PyObject *traffic(PyObject *object, PyObject *unused)
{
    const struct connection_object *self = (struct connection_object *)object;
    const struct traffic bytes = self->connection ? connection_traffic(self->connection) : self->final_traffic;
    return Py_BuildValue("KK", (unsigned long long)bytes.sent, (unsigned long long)bytes.received);
}

static PyObject *close_connection(PyObject *object, PyObject *unused)
{
    close_object((struct connection_object *)object);
    Py_RETURN_NONE;
}

static void destroy(PyObject *object)
{
    close_object((struct connection_object *)object);
    Py_TYPE(object)->tp_free(object);
}

static PyMethodDef methods[] = {
    {"dial", dial, METH_VARARGS | METH_STATIC, NULL},
    {"adopt", adopt, METH_VARARGS | METH_STATIC, NULL},
    {"handshake", handshake, METH_VARARGS, NULL},
    {"send", send_parts, METH_VARARGS, NULL},
    {"receive", receive, METH_VARARGS, NULL},
    {"receive_into", receive_into, METH_VARARGS, NULL},
    {"peer_certificate", peer_certificate, METH_NOARGS, NULL},
    {"is_quiet", is_quiet, METH_NOARGS, NULL},
    {"traffic", traffic, METH_NOARGS, NULL},
    {"close", close_connection, METH_NOARGS, NULL},
    {0},
};

static PyTypeObject connection_type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "dwd.system.native._native.Connection",
    .tp_basicsize = sizeof(struct connection_object),
    .tp_methods = methods,
    .tp_dealloc = destroy,
};

int add_connection(PyObject *module)
{
    return PyModule_AddType(module, &connection_type);
}
