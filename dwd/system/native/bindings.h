/* The parts of the Python module, which _native.pyi describes. Only files named py_*.c use the Python API. */
#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "connection.h"

/* Returns the context of a TlsContext, valid while the object lives, or NULL with an exception set. */
SSL_CTX *context_of(PyObject *object);

/*
 * Takes the exclusive use of a Connection, or returns NULL with an exception set. The result stays valid without the
 * GIL, even if another thread closes the object, until return_connection(). Both calls need the GIL.
 */
struct connection *borrow_connection(PyObject *object);
void return_connection(PyObject *object);

/* Sets the OSError for a result of connection.h, and returns NULL. */
PyObject *raise_connection_error(int error);

extern PyTypeObject extent_map_type, place_reader_type;

/* The object must be of the right type. The result is valid while it lives. */
struct extent_map *extent_map_of(PyObject *object);
struct place_reader *place_reader_of(PyObject *object);

/* Consumes both references, and returns the list with the item, or NULL if the item is NULL or memory is short. */
static inline PyObject *appended(PyObject *list, PyObject *item)
{
    if (item == NULL || PyList_Append(list, item) < 0) {
        Py_CLEAR(list);
    }
    Py_XDECREF(item);
    return list;
}

/* Each adds the names of one file to the module, and returns 0, or -1 with an exception set. */
int add_checksum(PyObject *module);
int add_connection(PyObject *module);
int add_kernel_reads(PyObject *module);
int add_place_reader(PyObject *module);
int add_read_server(PyObject *module);
int add_tls_context(PyObject *module);
int add_versions(PyObject *module);
