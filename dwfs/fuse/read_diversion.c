#include "read_diversion.h"

#include <poll.h>
#include <time.h>

#include "../../dwd/system/native/read_offer.h"

enum {
    RUN_NS_MAX = 2500000, /* then the event loop gets a turn, as after RUN_S_MAX in request_wait.py */
    WATCHED_MAX = 64,
    NS_PER_S = 1000000000,
};

static PyObject *capsule; /* keeps `target` alive */
static struct read_offer *target;
static PyObject *wait_rule;

static long long now_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (long long)now.tv_sec * NS_PER_S + now.tv_nsec;
}

/* Adds the descriptors whose input ends a run. Returns their number, or -1 if the event loop must not wait. */
static int ask_wait_rule(struct pollfd *watched)
{
    PyObject *descriptors = PyObject_CallNoArgs(wait_rule);
    const bool may_wait = descriptors && PyTuple_Check(descriptors) && PyTuple_GET_SIZE(descriptors) <= WATCHED_MAX;
    const int count = may_wait ? (int)PyTuple_GET_SIZE(descriptors) : -1;
    for (int i = 0; i < count; i++) {
        watched[i] = (struct pollfd){.fd = (int)PyLong_AsLong(PyTuple_GET_ITEM(descriptors, i)), .events = POLLIN};
    }
    if (PyErr_Occurred()) {
        PyErr_WriteUnraisable(wait_rule);
    }
    Py_XDECREF(descriptors);
    return count;
}

/* Returns whether the first descriptor, and no other, becomes readable in time. */
static bool wait_for_request(struct pollfd *watched, int count, long long end_ns)
{
    const struct timespec left = {.tv_nsec = end_ns - now_ns()};
    return left.tv_nsec > 0 && ppoll(watched, count, &left, NULL) == 1 && watched[0].revents & POLLIN;
}

static bool is_taken(const char *buffer, int length)
{
    return length > 0 && target != NULL && target->offer(target, buffer, length);
}

int divert_reads(int device, char *buffer, int length, request_reader read_next)
{
    if (!is_taken(buffer, length)) {
        return length;
    }
    struct pollfd watched[1 + WATCHED_MAX] = {{.fd = device, .events = POLLIN}};
    const int others = ask_wait_rule(watched + 1);
    if (others < 0) {
        return -EINTR;
    }
    const long long end_ns = now_ns() + RUN_NS_MAX;
    PyThreadState *thread = PyEval_SaveThread();
    do {
        length = wait_for_request(watched, 1 + others, end_ns) ? read_next(device, buffer) : -EINTR;
    } while (is_taken(buffer, length));
    PyEval_RestoreThread(thread);
    return length;
}

PyObject *py_divert_reads(PyObject *module, PyObject *arguments)
{
    PyObject *given = NULL, *rule = Py_None;
    if (!PyArg_ParseTuple(arguments, "|OO", &given, &rule)) {
        return NULL;
    }
    struct read_offer *offer = given == NULL ? NULL : PyCapsule_GetPointer(given, READ_OFFER_CAPSULE);
    if (given != NULL && offer == NULL) {
        return NULL;
    }
    target = offer;
    Py_XSETREF(capsule, Py_XNewRef(given));
    Py_XSETREF(wait_rule, Py_NewRef(rule));
    Py_RETURN_NONE;
}
