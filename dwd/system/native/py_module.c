/* The definition of the Python module. */
#include "bindings.h"

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_native", .m_size = -1};

PyMODINIT_FUNC PyInit__native(void)
{
    return PyModule_Create(&definition);
}
