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

/* Each adds the names of one file to the module, and returns 0, or -1 with an exception set. */
int add_connection(PyObject *module);
int add_tls_context(PyObject *module);
int add_versions(PyObject *module);
