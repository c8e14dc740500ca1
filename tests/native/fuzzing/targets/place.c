/* The input is a range, a counted place, and the contents of its sources: a file, or the reply of a node. */
#include "harness.h"

bool run_input(struct parser input)
{
    const size_t offset = take_integer(&input, 4), length = take_integer(&input, 4);
    struct place place;
    if (!parse_place(isolated(take_counted(&input)), &place)) {
        return false;
    }
    set_file(input.rest);
    set_incoming(input.rest);
    return try_read(&place, offset, length);
}
