/*
 * The threads that answer the kernel's READ requests from extent maps.
 *
 * Each accepted request is a job, and has exactly one owner of its reply, which the mutex decides. A worker replies if
 * the read succeeds and the handle's grant is still the same. Otherwise Python takes the request back, and a late
 * worker keeps its workspace and discards the result. The mutex is never held during I/O.
 */
#pragma once

#include "grants.h"
#include "read_offer.h"

enum { READ_REQUEST_BYTES = 80, JOBS_MAX = 512 };

/* A request that Python must answer. */
struct returned_read {
    uint8_t request[READ_REQUEST_BYTES];
    uint64_t handle, offset;
    int error; /* of read_place(); ETIMEDOUT if it was slow; ESTALE if its grant had ended */
};

struct kernel_reads;

/*
 * Takes a reference to the reader, and returns NULL if memory is short. `device` receives the replies. `wakeup` is an
 * eventfd, which is signalled when a read fails, and at the first read after kernel_reads_rest(). The caller keeps both
 * open until kernel_reads_stop().
 */
struct kernel_reads *kernel_reads_new(struct place_reader *reader, int device, int wakeup);

/* Waits for the replies that are being written. No other is sent afterwards. */
void kernel_reads_stop(struct kernel_reads *reads);

/* Stops, and frees the object once its last worker has ended. */
void kernel_reads_release(struct kernel_reads *reads);

struct read_offer *kernel_reads_offer(struct kernel_reads *reads);

struct grants *kernel_reads_lock_grants(struct kernel_reads *reads);
void kernel_reads_unlock_grants(struct kernel_reads *reads);

/* Fills an array of JOBS_MAX with the reads that have failed or are slower than `timeout_s`; returns their number. */
size_t kernel_reads_take_back(struct kernel_reads *reads, double timeout_s, struct returned_read *returned);

/* Returns the number of accepted requests that have been neither answered nor taken back. */
int kernel_reads_pending(struct kernel_reads *reads);

/* Returns true, and arms the wakeup, if no read is pending and none has been accepted since the last call. */
bool kernel_reads_rest(struct kernel_reads *reads);
