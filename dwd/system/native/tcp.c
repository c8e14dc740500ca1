#include "tcp.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdio.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <unistd.h>

#include "clock.h"

enum { GONE_S = 4, PROBES = 2, MS_PER_S = 1000, US_PER_S = 1000000 };

static const double RECEIVE_TIMEOUT_MAX = 0.5;
static const double RECEIVE_TIMEOUT_MIN = 0.01; /* the kernel rounds it up to a tick, so poll() times shorter waits */

static int wait_for(int descriptor, short events, double deadline)
{
    for (;;) {
        const double left_ms = (deadline - monotonic_now()) * MS_PER_S;
        if (!(left_ms > 0)) {
            return ETIMEDOUT;
        }
        struct pollfd watched = {descriptor, events, 0};
        const int ready = poll(&watched, 1, left_ms < INT_MAX ? (int)left_ms + 1 : INT_MAX);
        if (ready > 0) {
            return 0;
        }
        if (ready < 0 && errno != EINTR) {
            return errno;
        }
    }
}

static int connect_to(const struct addrinfo *address, double deadline, int *result)
{
    const int descriptor = socket(address->ai_family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (descriptor < 0) {
        return errno;
    }
    int error = connect(descriptor, address->ai_addr, address->ai_addrlen) ? errno : 0;
    if (error == EINPROGRESS) {
        socklen_t size = sizeof error;
        error = wait_for(descriptor, POLLOUT, deadline);
        if (!error && getsockopt(descriptor, SOL_SOCKET, SO_ERROR, &error, &size)) {
            error = errno;
        }
    }
    if (error) {
        close(descriptor);
    } else {
        *result = descriptor;
    }
    return error;
}

int tcp_connect(const char *host, int port, double deadline, int *descriptor)
{
    char service[16];
    snprintf(service, sizeof service, "%d", port);
    const struct addrinfo hints = {.ai_socktype = SOCK_STREAM, .ai_flags = AI_NUMERICSERV};
    struct addrinfo *addresses;
    if (getaddrinfo(host, service, &hints, &addresses)) {
        return EHOSTUNREACH;
    }
    int error = EHOSTUNREACH;
    for (const struct addrinfo *address = addresses; address && error; address = address->ai_next) {
        /* A silent address must leave time for the others. */
        error = connect_to(address, address->ai_next ? (monotonic_now() + deadline) / 2 : deadline, descriptor);
    }
    freeaddrinfo(addresses);
    return error;
}

int tcp_tune(int descriptor)
{
    static const struct {
        int level, name, value;
    } options[] = {
        {IPPROTO_TCP, TCP_NODELAY, 1},
        {SOL_SOCKET, SO_KEEPALIVE, 1},
        {IPPROTO_TCP, TCP_KEEPIDLE, GONE_S - PROBES},
        {IPPROTO_TCP, TCP_KEEPINTVL, 1},
        {IPPROTO_TCP, TCP_KEEPCNT, PROBES},
        {IPPROTO_TCP, TCP_USER_TIMEOUT, GONE_S * MS_PER_S},
    };
    for (size_t i = 0; i < sizeof options / sizeof *options; i++) {
        if (setsockopt(descriptor, options[i].level, options[i].name, &options[i].value, sizeof(int))) {
            return errno;
        }
    }
    return fcntl(descriptor, F_SETFL, 0) ? errno : 0;
}

int tcp_send(const struct tcp *tcp, const char *data, size_t length, double deadline)
{
    while (length) {
        const ssize_t sent = send(tcp->descriptor, data, length, MSG_DONTWAIT | MSG_NOSIGNAL);
        if (sent >= 0) {
            data += sent;
            length -= (size_t)sent;
            continue;
        }
        const int error = errno == EAGAIN || errno == EINTR ? wait_for(tcp->descriptor, POLLOUT, deadline) : errno;
        if (error) {
            return error;
        }
    }
    return 0;
}

/* Returns whether a blocking recv() ends before the deadline. The timeout only shrinks, so it is seldom set. */
static bool may_block(struct tcp *tcp, double deadline)
{
    const double left = deadline - monotonic_now();
    if (tcp->receive_timeout > 0 && tcp->receive_timeout < left) {
        return true;
    }
    const double timeout = left / 2 > RECEIVE_TIMEOUT_MAX ? RECEIVE_TIMEOUT_MAX : left / 2;
    if (!(timeout >= RECEIVE_TIMEOUT_MIN)) {
        return false;
    }
    const struct timeval value = {0, (suseconds_t)(timeout * US_PER_S)};
    if (setsockopt(tcp->descriptor, SOL_SOCKET, SO_RCVTIMEO, &value, sizeof value)) {
        return false;
    }
    tcp->receive_timeout = timeout;
    return true;
}

int tcp_receive(struct tcp *tcp, char *buffer, size_t capacity, double deadline, size_t *count)
{
    for (int flags = may_block(tcp, deadline) ? 0 : MSG_DONTWAIT;; flags = MSG_DONTWAIT) {
        const ssize_t received = recv(tcp->descriptor, buffer, capacity, flags);
        if (received >= 0) {
            *count = (size_t)received;
            return received ? 0 : ECONNRESET;
        }
        const int error = errno == EAGAIN || errno == EINTR ? wait_for(tcp->descriptor, POLLIN, deadline) : errno;
        if (error) {
            return error;
        }
    }
}
