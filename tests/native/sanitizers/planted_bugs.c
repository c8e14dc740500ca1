/* One bug for each sanitizer. They are linked into the sanitized extensions, to prove that a bug there is reported. */
#include <limits.h>
#include <pthread.h>
#include <sched.h>
#include <stdatomic.h>
#include <stdlib.h>

#pragma GCC visibility push(default)

static volatile int number = INT_MAX;
static atomic_bool is_written;

void use_freed_memory(void)
{
    int *volatile memory = malloc(sizeof *memory);
    free(memory);
    number = *memory;
}

void overflow_integer(void)
{
    number++;
}

static void *write_number(void *unused)
{
    number = 1;
    atomic_store_explicit(&is_written, 1, memory_order_relaxed);
    return NULL;
}

/* The sanitizer can miss simultaneous writes. The relaxed flag separates them in time, but does not synchronize. */
void race(void)
{
    pthread_t thread;
    pthread_create(&thread, NULL, write_number, NULL);
    while (!atomic_load_explicit(&is_written, memory_order_relaxed)) {
        sched_yield();
    }
    number = 2;
    pthread_join(thread, NULL);
}
