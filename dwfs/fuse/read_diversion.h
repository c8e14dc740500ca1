/*
 * The diversion of READ requests to native threads, before libfuse and Python see them.
 *
 * Only the event loop's thread calls these functions, and it holds the GIL.
 */
#include <Python.h>

/* Reads the kernel's next request into a buffer, without the GIL. Returns its length, or a negative errno. */
typedef int (*request_reader)(int device, char *buffer);

/*
 * Offers the request in the buffer, and for a short time those that follow it. Returns the result of the first that is
 * not taken, which is then in the buffer, or -EINTR if all were taken.
 */
int divert_reads(int device, char *buffer, int length, request_reader read_next);

/* A function of the Python module; _shim.pyi describes it. */
PyObject *py_divert_reads(PyObject *module, PyObject *arguments);
