/* The Python type TlsContext. */
#include "bindings.h"

#include <openssl/err.h>

#include "tls_context.h"

struct context_object {
    PyObject base;
    SSL_CTX *context;
};

static PyObject *create(PyTypeObject *type, PyObject *arguments, PyObject *keywords)
{
    static char *names[] = {"authorities", "certificate", "key", "is_server", NULL};
    const char *authorities, *certificate, *key;
    int is_server = false;
    if (!PyArg_ParseTupleAndKeywords(arguments, keywords, "yyy|$p", names, &authorities, &certificate, &key,
                                     &is_server)) {
        return NULL;
    }
    struct context_object *self = (struct context_object *)type->tp_alloc(type, 0);
    if (self && !(self->context = tls_context_new(authorities, certificate, key, is_server))) {
        const char *reason = ERR_reason_error_string(ERR_peek_last_error());
        ERR_clear_error();
        Py_DECREF(self);
        return PyErr_Format(PyExc_ValueError, "a certificate or key cannot be used: %s", reason ? reason : "not PEM");
    }
    return (PyObject *)self;
}

static void destroy(PyObject *object)
{
    SSL_CTX_free(((struct context_object *)object)->context);
    Py_TYPE(object)->tp_free(object);
}

static PyTypeObject context_type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "dwd.system.native._native.TlsContext",
    .tp_basicsize = sizeof(struct context_object),
    .tp_new = create,
    .tp_dealloc = destroy,
};

SSL_CTX *context_of(PyObject *object)
{
    if (!Py_IS_TYPE(object, &context_type)) {
        PyErr_SetString(PyExc_TypeError, "expected a TlsContext");
        return NULL;
    }
    return ((struct context_object *)object)->context;
}

int add_tls_context(PyObject *module)
{
    return PyModule_AddType(module, &context_type);
}
