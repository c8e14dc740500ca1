#include "harness.h"

#include <sanitizer/asan_interface.h>
#include <stdlib.h>
#include <string.h>

#include "read_server.h"

enum { COPIES_MAX = 64, TIMEOUT_S = 600 };

static void *copies[COPIES_MAX];
static size_t copy_count;

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t length)
{
    set_file((struct bytes){data, 0});
    set_incoming((struct bytes){data, 0});
    const bool is_valid = run_input((struct parser){{data, length}, false});
    assert(is_valid || getenv("DWFS_FUZZ_ONLY_VALID") == NULL);
    while (copy_count > 0) {
        free(copies[--copy_count]);
    }
    return 0;
}

struct bytes isolated(struct bytes bytes)
{
    assert(copy_count < COPIES_MAX);
    void *copy = copies[copy_count++] = malloc(bytes.length);
    return (struct bytes){memcpy(copy, bytes.data, bytes.length), bytes.length};
}

struct place_reader *new_reader(void)
{
    static SSL_CTX *context;
    if (context == NULL) {
        context = SSL_CTX_new(TLS_client_method());
    }
    struct place_reader *reader = place_reader_new(1, 2, TIMEOUT_S, TIMEOUT_S);
    node_pool_set_context(&reader->nodes, context);
    return reader;
}

bool try_read(const struct place *place, size_t offset, size_t length)
{
    struct read read;
    int error = begin_read(new_reader(), &read);
    assert(!error);
    uint8_t *target = malloc(smaller(length, READ_BYTES_MAX));
    const uint8_t *data;
    error = read_place(&read, place, offset, length, target, &data);
    if (!error) {
        assert(offset + length <= place->length);
        assert_accessible(data, length);
    }
    free(target);
    end_read(&read);
    place_reader_release(read.reader);
    return !error;
}

uint64_t serve(struct bytes incoming, struct bytes holder)
{
    struct place_reader *reader = new_reader();
    struct read_server server;
    struct connection *connection;
    struct read_request other_frame;
    read_server_init(&server, reader, (uint8_t[KEY_BYTES]){0});
    set_incoming(incoming);
    connection_dial(NULL, "", 0, 0, &connection);
    serve_reads(&server, connection, holder, TIMEOUT_S, &other_frame);
    const uint64_t served = server.bytes_served;
    connection_free(connection);
    read_server_destroy(&server);
    place_reader_release(reader);
    return served;
}

void assert_accessible(const void *memory, size_t length)
{
    assert(__asan_region_is_poisoned((void *)memory, length) == NULL);
}
