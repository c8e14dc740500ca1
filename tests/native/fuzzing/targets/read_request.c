/* The input is all that a data connection receives. The seeds' tickets belong to one holder, and serve no other. */
#include "harness.h"

bool run_input(struct parser input)
{
    if (serve(input.rest, (struct bytes){(const uint8_t *)"holder", 6}) == 0) {
        return false;
    }
    const uint64_t stolen = serve(input.rest, (struct bytes){(const uint8_t *)"other", 5});
    assert(stolen == 0);
    return true;
}
