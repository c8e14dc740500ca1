#include "clock.h"

#include <time.h>

static const double NS_PER_S = 1e9;

double monotonic_now(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + now.tv_nsec / NS_PER_S;
}

void init_condition(pthread_cond_t *condition)
{
    pthread_condattr_t attributes;
    pthread_condattr_init(&attributes);
    pthread_condattr_setclock(&attributes, CLOCK_MONOTONIC);
    pthread_cond_init(condition, &attributes);
    pthread_condattr_destroy(&attributes);
}

bool wait_until(pthread_cond_t *condition, pthread_mutex_t *mutex, double deadline)
{
    const time_t seconds = (time_t)deadline;
    const struct timespec until = {seconds, (long)((deadline - seconds) * NS_PER_S)};
    return pthread_cond_timedwait(condition, mutex, &until) == 0;
}
