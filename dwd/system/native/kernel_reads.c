#include "kernel_reads.h"

#include <errno.h>
#include <linux/fuse.h>
#include <semaphore.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/queue.h>

enum { STACK_BYTES = 512 * KIB };
enum { IDLE_S = 10 }; /* then a worker ends */

struct fuse_read {
    struct fuse_in_header header;
    struct fuse_read_in in;
};
_Static_assert(sizeof(struct fuse_read) == READ_REQUEST_BYTES, "the layout has been fixed since FUSE 7.9");

/* The list that holds a job owns it, except that a worker frees its job if that was taken back. */
struct job {
    TAILQ_ENTRY(job) link;
    struct fuse_read request;
    uint64_t serial;            /* of its grant */
    size_t length;              /* up to the end of the file */
    size_t first_length;        /* in the first window */
    struct extent_map *maps[2]; /* the second is NULL unless the range spans two windows */
    double accepted_at, started_at;
    int error;
    bool is_taken_back;
};
TAILQ_HEAD(jobs, job);

/* It lives on its thread's stack. Whoever takes it from the list must post its semaphore, and then not touch it. */
struct idle_worker {
    LIST_ENTRY(idle_worker) link;
    sem_t woken;
    bool is_taken;
};

struct kernel_reads {
    struct read_offer offer; /* first, so that its address is that of the whole */
    struct place_reader *reader;
    int device, wakeup;
    pthread_mutex_t mutex;
    pthread_cond_t replied;
    struct grants grants;
    struct jobs waiting, running, failed;
    LIST_HEAD(, idle_worker) idle; /* the most recently used first, because its caches are warm */
    int workers, pending, replying;
    bool is_stopped, is_released, is_resting, was_used;
};

static void free_job(struct job *job)
{
    extent_map_release(job->maps[0]);
    extent_map_release(job->maps[1]);
    free(job);
}

static void unlock_or_free(struct kernel_reads *reads)
{
    const bool is_last = reads->is_released && reads->workers == 0;
    pthread_mutex_unlock(&reads->mutex);
    if (is_last) {
        remove_all_grants(&reads->grants);
        place_reader_release(reads->reader);
        pthread_cond_destroy(&reads->replied);
        free(reads);
    }
}

static struct grant *grant_of(struct kernel_reads *reads, const struct job *job)
{
    struct grant *grant = find_grant(&reads->grants, job->request.in.fh);
    return grant != NULL && grant->serial == job->serial ? grant : NULL;
}

/* Workers */

static int read_job(const struct read *read, const struct job *job, const uint8_t **data)
{
    const uint64_t offset = job->request.in.offset;
    const size_t first = job->first_length;
    uint8_t *output = read->workspace->output;
    if (job->maps[1] == NULL) {
        return read_mapped(read, job->maps[0], offset, first, output, data);
    }
    *data = output;
    const int error = read_mapped(read, job->maps[0], offset, first, output, NULL);
    return error ? error : read_mapped(read, job->maps[1], offset + first, job->length - first, output + first, NULL);
}

/* Returns whether the worker replies. If not, the job is no longer its own. The caller holds the mutex. */
static bool claim_reply(struct kernel_reads *reads, struct job *job, int error)
{
    if (job->is_taken_back) {
        free_job(job);
        return false;
    }
    TAILQ_REMOVE(&reads->running, job, link);
    struct grant *grant = grant_of(reads, job);
    if (error || grant == NULL || boot_now() >= grant->until) {
        job->error = error ? error : ESTALE;
        TAILQ_INSERT_TAIL(&reads->failed, job, link);
        eventfd_write(reads->wakeup, 1);
        return false;
    }
    grant->pending_bytes -= job->length;
    grant->usage.reads++;
    grant->usage.bytes += job->length;
    grant->usage.seconds += monotonic_now() - job->accepted_at;
    reads->replying++;
    return true;
}

/* If the write fails, the kernel has ended the request itself, as it does at an unmount. */
static bool send_reply(int device, const struct job *job, const uint8_t *data)
{
    struct fuse_out_header header = {.len = sizeof header + job->length, .unique = job->request.header.unique};
    const struct iovec parts[] = {{&header, sizeof header}, {(void *)data, job->length}};
    return writev(device, parts, 2) >= 0;
}

/* Returns whether it replied. */
static bool run_job(struct kernel_reads *reads, struct job *job)
{
    struct read read;
    const uint8_t *data = NULL;
    const int error = begin_read(reads->reader, &read) ? EBUSY : read_job(&read, job, &data);
    pthread_mutex_lock(&reads->mutex);
    const bool replies = claim_reply(reads, job, error);
    pthread_mutex_unlock(&reads->mutex);
    if (replies) {
        send_reply(reads->device, job, data);
        free_job(job);
    }
    end_read(&read);
    return replies;
}

/* Returns whether the worker was woken before IDLE_S had passed. The caller holds the mutex. */
static bool sleep_idle(struct kernel_reads *reads, struct idle_worker *worker)
{
    const struct timespec deadline = {.tv_sec = time(NULL) + IDLE_S}; /* a wrong clock only changes when it ends */
    worker->is_taken = false;
    LIST_INSERT_HEAD(&reads->idle, worker, link);
    pthread_mutex_unlock(&reads->mutex);
    bool is_posted = sem_timedwait(&worker->woken, &deadline) == 0;
    pthread_mutex_lock(&reads->mutex);
    if (!worker->is_taken) {
        LIST_REMOVE(worker, link);
    }
    while (worker->is_taken && !is_posted) {
        is_posted = sem_wait(&worker->woken) == 0;
    }
    return is_posted;
}

/* Returns NULL when the worker should end. The caller holds the mutex. */
static struct job *next_job(struct kernel_reads *reads, struct idle_worker *worker)
{
    while (TAILQ_EMPTY(&reads->waiting) && !reads->is_stopped && sleep_idle(reads, worker)) {
    }
    struct job *job = TAILQ_FIRST(&reads->waiting);
    if (job != NULL) {
        TAILQ_REMOVE(&reads->waiting, job, link);
        TAILQ_INSERT_TAIL(&reads->running, job, link);
        job->started_at = monotonic_now();
    }
    return job;
}

static void *work(void *argument)
{
    struct kernel_reads *reads = argument;
    struct idle_worker worker;
    sem_init(&worker.woken, 0, 0);
    pthread_setname_np(pthread_self(), "native-read");
    pthread_mutex_lock(&reads->mutex);
    for (struct job *job; (job = next_job(reads, &worker)) != NULL;) {
        pthread_mutex_unlock(&reads->mutex);
        const bool has_replied = run_job(reads, job);
        pthread_mutex_lock(&reads->mutex);
        if (has_replied) {
            reads->pending--;
            reads->replying--;
            pthread_cond_broadcast(&reads->replied);
        }
    }
    reads->workers--;
    unlock_or_free(reads);
    sem_destroy(&worker.woken);
    return NULL;
}

/* The thread blocks all signals, which Python's threads handle. */
static bool start_worker(struct kernel_reads *reads)
{
    pthread_t thread;
    pthread_attr_t attributes;
    sigset_t all, before;
    pthread_attr_init(&attributes);
    pthread_attr_setdetachstate(&attributes, PTHREAD_CREATE_DETACHED);
    pthread_attr_setstacksize(&attributes, STACK_BYTES);
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    const bool has_started = pthread_create(&thread, &attributes, work, reads) == 0;
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    pthread_attr_destroy(&attributes);
    reads->workers += has_started;
    return has_started;
}

static struct idle_worker *take_idle_worker(struct kernel_reads *reads)
{
    struct idle_worker *worker = LIST_FIRST(&reads->idle);
    if (worker != NULL) {
        LIST_REMOVE(worker, link);
        worker->is_taken = true;
    }
    return worker;
}

/* Returns false if no worker can be expected to take a job: all have been left to disks that hang. */
static bool find_worker(struct kernel_reads *reads)
{
    return !LIST_EMPTY(&reads->idle) || (reads->workers < reads->reader->reads_max && start_worker(reads)) ||
           reads->pending > 0;
}

/* Requests. The caller of each static function, except offer(), holds the mutex. */

/* Returns NULL unless the whole range is mapped. */
static struct job *new_job(struct grant *grant, const struct fuse_read *request)
{
    const uint64_t offset = request->in.offset;
    const double now = boot_now();
    if (now >= grant->until || offset >= grant->size || request->in.size == 0 || request->in.size > READ_BYTES_MAX) {
        return NULL;
    }
    const size_t length = smaller(request->in.size, grant->size - offset);
    const size_t first_length = smaller(length, WINDOW_BYTES - offset % WINDOW_BYTES), rest = length - first_length;
    struct extent_map *first = use_window(grant, offset, first_length, now);
    struct extent_map *second = rest ? use_window(grant, offset + first_length, rest, now) : NULL;
    struct job *job = first == NULL || (rest && second == NULL) ? NULL : malloc(sizeof *job);
    if (job != NULL) {
        *job = (struct job){
            .request = *request,
            .serial = grant->serial,
            .length = length,
            .first_length = first_length,
            .maps = {extent_map_share(first), extent_map_share(second)},
            .accepted_at = monotonic_now(),
        };
    }
    return job;
}

/* A small read passes the large ones that have not waited long. */
static void enqueue(struct kernel_reads *reads, struct job *job)
{
    const double recent = job->accepted_at - reads->reader->lanes.stall_s;
    struct job *passed = job->length <= SMALL_READ_BYTES_MAX ? TAILQ_FIRST(&reads->waiting) : NULL;
    while (passed != NULL && (passed->length <= SMALL_READ_BYTES_MAX || passed->accepted_at < recent)) {
        passed = TAILQ_NEXT(passed, link);
    }
    if (passed != NULL) {
        TAILQ_INSERT_BEFORE(passed, job, link);
    } else {
        TAILQ_INSERT_TAIL(&reads->waiting, job, link);
    }
}

static bool accept_read(struct kernel_reads *reads, const struct fuse_read *request)
{
    struct grant *grant = find_grant(&reads->grants, request->in.fh);
    struct job *job = grant == NULL || reads->is_stopped || reads->pending == JOBS_MAX ? NULL : new_job(grant, request);
    if (job == NULL) {
        return false;
    }
    if (!find_worker(reads)) {
        free_job(job);
        return false;
    }
    enqueue(reads, job);
    count_request(grant, request->in.offset, job->length);
    reads->pending++;
    reads->was_used = true;
    if (reads->is_resting) {
        reads->is_resting = false;
        eventfd_write(reads->wakeup, 1);
    }
    return true;
}

static bool offer(struct read_offer *self, const void *message, size_t length)
{
    struct kernel_reads *reads = (struct kernel_reads *)self;
    struct fuse_read request;
    if (length != sizeof request) {
        return false;
    }
    memcpy(&request, message, sizeof request);
    if (request.header.opcode != FUSE_READ) {
        return false;
    }
    pthread_mutex_lock(&reads->mutex);
    const bool is_accepted = accept_read(reads, &request);
    struct idle_worker *worker = is_accepted ? take_idle_worker(reads) : NULL;
    pthread_mutex_unlock(&reads->mutex);
    if (worker != NULL) {
        sem_post(&worker->woken); /* after the unlock, or the worker would at once sleep again */
    }
    return is_accepted;
}

/* Removes the first job of a list, so that no worker replies to it. */
static struct returned_read take_first(struct kernel_reads *reads, struct jobs *jobs)
{
    struct job *job = TAILQ_FIRST(jobs);
    TAILQ_REMOVE(jobs, job, link);
    reads->pending--;
    struct grant *grant = grant_of(reads, job);
    if (grant != NULL) {
        grant->pending_bytes -= job->length;
    }
    struct returned_read returned = {
        .handle = job->request.in.fh,
        .offset = job->request.in.offset,
        .error = job->error ? job->error : ETIMEDOUT,
    };
    memcpy(returned.request, &job->request, sizeof returned.request);
    if (jobs == &reads->running) {
        job->is_taken_back = true;
    } else {
        free_job(job);
    }
    return returned;
}

/* The interface */

struct kernel_reads *kernel_reads_new(struct place_reader *reader, int device, int wakeup)
{
    struct kernel_reads *reads = malloc(sizeof *reads);
    if (reads != NULL) {
        *reads = (struct kernel_reads){
            .offer = {offer},
            .reader = place_reader_share(reader),
            .device = device,
            .wakeup = wakeup,
            .mutex = PTHREAD_MUTEX_INITIALIZER,
            .replied = PTHREAD_COND_INITIALIZER,
            .waiting = TAILQ_HEAD_INITIALIZER(reads->waiting),
            .running = TAILQ_HEAD_INITIALIZER(reads->running),
            .failed = TAILQ_HEAD_INITIALIZER(reads->failed),
        };
    }
    return reads;
}

void kernel_reads_stop(struct kernel_reads *reads)
{
    struct jobs *const lists[] = {&reads->waiting, &reads->running, &reads->failed};
    pthread_mutex_lock(&reads->mutex);
    reads->is_stopped = true;
    for (size_t i = 0; i < sizeof lists / sizeof lists[0]; i++) {
        while (!TAILQ_EMPTY(lists[i])) {
            take_first(reads, lists[i]);
        }
    }
    for (struct idle_worker *worker; (worker = take_idle_worker(reads)) != NULL;) {
        sem_post(&worker->woken);
    }
    while (reads->replying > 0) {
        pthread_cond_wait(&reads->replied, &reads->mutex);
    }
    pthread_mutex_unlock(&reads->mutex);
}

void kernel_reads_release(struct kernel_reads *reads)
{
    kernel_reads_stop(reads);
    pthread_mutex_lock(&reads->mutex);
    reads->is_released = true;
    unlock_or_free(reads);
}

struct read_offer *kernel_reads_offer(struct kernel_reads *reads)
{
    return &reads->offer;
}

struct grants *kernel_reads_lock_grants(struct kernel_reads *reads)
{
    pthread_mutex_lock(&reads->mutex);
    return &reads->grants;
}

void kernel_reads_unlock_grants(struct kernel_reads *reads)
{
    pthread_mutex_unlock(&reads->mutex);
}

size_t kernel_reads_take_back(struct kernel_reads *reads, double timeout_s, struct returned_read *returned)
{
    size_t count = 0;
    pthread_mutex_lock(&reads->mutex);
    const double overdue = monotonic_now() - timeout_s;
    while (!TAILQ_EMPTY(&reads->failed)) {
        returned[count++] = take_first(reads, &reads->failed);
    }
    while (!TAILQ_EMPTY(&reads->running) && TAILQ_FIRST(&reads->running)->started_at <= overdue) {
        returned[count++] = take_first(reads, &reads->running);
    }
    /* A queue that moves is no fault, however long it is. */
    while (TAILQ_EMPTY(&reads->running) && !TAILQ_EMPTY(&reads->waiting) &&
           TAILQ_FIRST(&reads->waiting)->accepted_at <= overdue) {
        returned[count++] = take_first(reads, &reads->waiting);
    }
    pthread_mutex_unlock(&reads->mutex);
    return count;
}

int kernel_reads_pending(struct kernel_reads *reads)
{
    pthread_mutex_lock(&reads->mutex);
    const int pending = reads->pending;
    pthread_mutex_unlock(&reads->mutex);
    return pending;
}

bool kernel_reads_rest(struct kernel_reads *reads)
{
    pthread_mutex_lock(&reads->mutex);
    const bool is_resting = reads->is_resting = reads->pending == 0 && !reads->was_used;
    reads->was_used = reads->pending > 0;
    pthread_mutex_unlock(&reads->mutex);
    return is_resting;
}
