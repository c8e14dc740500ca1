/* Deadlines. A time is in seconds of the clock that Python's time.monotonic() reads. */
#pragma once

#include <pthread.h>
#include <stdbool.h>

double monotonic_now(void);

/* Initializes a condition variable for wait_until(). */
void init_condition(pthread_cond_t *condition);

/* Like pthread_cond_wait(), but returns false once the deadline, which must be finite, has passed. */
bool wait_until(pthread_cond_t *condition, pthread_mutex_t *mutex, double deadline);
