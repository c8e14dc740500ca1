/* The Python function checksums(). */
#include "bindings.h"

#include "checksum.h"

enum { UNLOCKED_BYTES_MIN = 128 * 1024 }; /* less takes no longer than getting the GIL back */

static void fill_checksums(const Py_buffer *data, Py_ssize_t block, char *result)
{
    PyThreadState *thread = data->len >= UNLOCKED_BYTES_MIN ? PyEval_SaveThread() : NULL;
    for (Py_ssize_t offset = 0, length; offset < data->len; offset += length, result += sizeof(uint64_t)) {
        length = Py_MIN(block, data->len - offset);
        const uint64_t value = checksum((const char *)data->buf + offset, (size_t)length, 0);
        memcpy(result, &value, sizeof value);
    }
    if (thread) {
        PyEval_RestoreThread(thread);
    }
}

static PyObject *checksums(PyObject *module, PyObject *arguments)
{
    Py_buffer data;
    Py_ssize_t block;
    if (!PyArg_ParseTuple(arguments, "y*n", &data, &block)) {
        return NULL;
    }
    PyObject *result = NULL;
    if (block > 0) {
        const Py_ssize_t count = data.len / block + (data.len % block != 0);
        result = PyBytes_FromStringAndSize(NULL, count * (Py_ssize_t)sizeof(uint64_t));
    } else {
        PyErr_Format(PyExc_ValueError, "block size %zd is not positive", block);
    }
    if (result) {
        fill_checksums(&data, block, PyBytes_AS_STRING(result));
    }
    PyBuffer_Release(&data);
    return result;
}

int add_checksum(PyObject *module)
{
    static PyMethodDef functions[] = {{"checksums", checksums, METH_VARARGS, NULL}, {0}};
    return PyModule_AddFunctions(module, functions);
}
