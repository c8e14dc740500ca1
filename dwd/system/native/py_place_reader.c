/* The Python types ExtentMap and PlaceReader. */
#include "bindings.h"

#include "extent_map.h"

struct map_object {
    PyObject base;
    struct extent_map *map;
};

struct reader_object {
    PyObject base;
    struct place_reader *reader;
};

static bool append_place(struct extent_map *map, PyObject *item)
{
    unsigned long long offset;
    const uint8_t *data;
    Py_ssize_t length;
    if (!PyArg_Parse(item, "(Ky#)", &offset, &data, &length)) {
        return false;
    }
    const int error = extent_map_append(map, offset, (struct bytes){data, length});
    if (error) {
        PyErr_Format(error == ENOMEM ? PyExc_MemoryError : PyExc_ValueError, "unusable place at offset %llu", offset);
    }
    return !error;
}

static PyObject *create_map(PyTypeObject *type, PyObject *arguments, PyObject *keywords)
{
    PyObject *places;
    if (!PyArg_ParseTuple(arguments, "O!", &PyTuple_Type, &places)) {
        return NULL;
    }
    struct map_object *self = (struct map_object *)type->tp_alloc(type, 0);
    if (self && !(self->map = extent_map_new(PyTuple_GET_SIZE(places)))) {
        Py_DECREF(self);
        return PyErr_NoMemory();
    }
    for (Py_ssize_t i = 0; self && i < PyTuple_GET_SIZE(places); i++) {
        if (!append_place(self->map, PyTuple_GET_ITEM(places, i))) {
            Py_CLEAR(self);
        }
    }
    return (PyObject *)self;
}

static void destroy_map(PyObject *object)
{
    extent_map_release(extent_map_of(object));
    Py_TYPE(object)->tp_free(object);
}

static PyObject *covers(PyObject *object, PyObject *arguments)
{
    unsigned long long offset, length;
    if (!PyArg_ParseTuple(arguments, "KK", &offset, &length)) {
        return NULL;
    }
    return PyBool_FromLong(extent_map_covers(extent_map_of(object), offset, length));
}

static PyMethodDef map_methods[] = {{"covers", covers, METH_VARARGS, NULL}, {NULL, NULL, 0, NULL}};

PyTypeObject extent_map_type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "dwd.system.native._native.ExtentMap",
    .tp_basicsize = sizeof(struct map_object),
    .tp_new = create_map,
    .tp_dealloc = destroy_map,
    .tp_methods = map_methods,
};

struct extent_map *extent_map_of(PyObject *object)
{
    return ((struct map_object *)object)->map;
}

static PyObject *create_reader(PyTypeObject *type, PyObject *arguments, PyObject *keywords)
{
    static char *names[] = {"reads_max", "lane_width", "stall_s", "timeout_s", NULL};
    int reads_max, lane_width;
    double stall_s, timeout_s;
    if (!PyArg_ParseTupleAndKeywords(arguments, keywords, "iidd", names, &reads_max, &lane_width, &stall_s,
                                     &timeout_s)) {
        return NULL;
    }
    if (reads_max < 1 || lane_width < 2 || !isfinite(stall_s + timeout_s)) {
        return PyErr_Format(PyExc_ValueError, "a reader needs room for a read, lanes for two, and finite times");
    }
    struct reader_object *self = (struct reader_object *)type->tp_alloc(type, 0);
    if (self && !(self->reader = place_reader_new(reads_max, lane_width, stall_s, timeout_s))) {
        Py_DECREF(self);
        return PyErr_NoMemory();
    }
    return (PyObject *)self;
}

static void destroy_reader(PyObject *object)
{
    place_reader_release(place_reader_of(object));
    Py_TYPE(object)->tp_free(object);
}

static int fill(struct place_reader *reader, const struct extent_map *map, uint64_t offset, const Py_buffer *buffer)
{
    const size_t length = buffer->len;
    int error = extent_map_covers(map, offset, length) ? 0 : ERANGE;
    for (size_t done = 0; !error && done < length; done += READ_BYTES_MAX) {
        struct read read;
        if ((error = begin_read(reader, &read)) == 0) {
            uint8_t *target = (uint8_t *)buffer->buf + done;
            error = read_mapped(&read, map, offset + done, smaller(READ_BYTES_MAX, length - done), target, NULL);
        }
        end_read(&read);
    }
    return error;
}

static PyObject *read_into(PyObject *object, PyObject *arguments)
{
    PyObject *map;
    unsigned long long offset;
    Py_buffer buffer;
    if (!PyArg_ParseTuple(arguments, "O!Kw*", &extent_map_type, &map, &offset, &buffer)) {
        return NULL;
    }
    PyThreadState *thread = PyEval_SaveThread();
    const int error = fill(place_reader_of(object), extent_map_of(map), offset, &buffer);
    PyEval_RestoreThread(thread);
    PyBuffer_Release(&buffer);
    errno = error;
    return error ? PyErr_SetFromErrno(PyExc_OSError) : Py_NewRef(Py_None);
}

static PyObject *set_context(PyObject *object, PyObject *argument)
{
    SSL_CTX *context = context_of(argument);
    if (context == NULL) {
        return NULL;
    }
    node_pool_set_context(&place_reader_of(object)->nodes, context);
    Py_RETURN_NONE;
}

static PyObject *avoid(PyObject *object, PyObject *arguments)
{
    unsigned long long lane;
    double seconds;
    if (!PyArg_ParseTuple(arguments, "Kd", &lane, &seconds)) {
        return NULL;
    }
    lane_avoid(&place_reader_of(object)->lanes, lane, monotonic_now() + seconds);
    Py_RETURN_NONE;
}

static PyObject *collect_lanes(PyObject *object, PyObject *unused)
{
    struct lane_report *reports = malloc(LANES_MAX * sizeof *reports);
    if (reports == NULL) {
        return PyErr_NoMemory();
    }
    const size_t count = lanes_collect(&place_reader_of(object)->lanes, reports);
    PyObject *list = PyList_New(0);
    for (const struct lane_report *report = reports; list && report < reports + count; report++) {
        list = appended(
            list, Py_BuildValue("KKKdi", report->id, report->reads, report->bytes, report->seconds, report->error));
    }
    free(reports);
    return list;
}

static PyObject *maintain(PyObject *object, PyObject *arguments)
{
    struct place_reader *reader = place_reader_of(object);
    double idle_s;
    if (!PyArg_ParseTuple(arguments, "d", &idle_s)) {
        return NULL;
    }
    PyThreadState *thread = PyEval_SaveThread();
    workspace_pool_trim(&reader->workspaces, monotonic_now() - idle_s);
    node_pool_trim(&reader->nodes, monotonic_now() - idle_s);
    node_pool_redial(&reader->nodes, reader->timeout_s);
    PyEval_RestoreThread(thread);
    Py_RETURN_NONE;
}

static PyMethodDef reader_methods[] = {
    {"read_into", read_into, METH_VARARGS, NULL}, {"set_context", set_context, METH_O, NULL},
    {"avoid", avoid, METH_VARARGS, NULL},         {"collect_lanes", collect_lanes, METH_NOARGS, NULL},
    {"maintain", maintain, METH_VARARGS, NULL},   {NULL, NULL, 0, NULL},
};

PyTypeObject place_reader_type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "dwd.system.native._native.PlaceReader",
    .tp_basicsize = sizeof(struct reader_object),
    .tp_new = create_reader,
    .tp_dealloc = destroy_reader,
    .tp_methods = reader_methods,
};

struct place_reader *place_reader_of(PyObject *object)
{
    return ((struct reader_object *)object)->reader;
}

int add_place_reader(PyObject *module)
{
    return PyModule_AddType(module, &extent_map_type) < 0 ? -1 : PyModule_AddType(module, &place_reader_type);
}
