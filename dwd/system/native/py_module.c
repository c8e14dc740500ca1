/* The definition of the Python module. */
#include "bindings.h"

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_native", .m_size = -1};

static int (*const parts[])(PyObject *) = {
    add_checksum, add_connection, add_kernel_reads, add_place_reader, add_read_server, add_tls_context, add_versions,
};

PyMODINIT_FUNC PyInit__native(void)
{
    PyObject *module = PyModule_Create(&definition);
    for (size_t i = 0; module && i < Py_ARRAY_LENGTH(parts); i++) {
        if (parts[i](module) < 0) {
            Py_CLEAR(module);
        }
    }
    return module;
}
