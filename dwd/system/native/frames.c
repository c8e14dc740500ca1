#include "frames.h"

#include <string.h>

static bool decrypt(const struct frames *frames, size_t index, const uint8_t *stored, uint8_t *target,
                    struct workspace *workspace)
{
    uint8_t nonce[NONCE_BYTES];
    memcpy(nonce, frames->nonce.data, NONCE_BYTES);
    nonce[frames->counter_at] += index;
    const struct bytes sealed = {stored, frame_stored_length(frames, index)};
    return cipher_open(workspace->cipher, frames->key.data, nonce, frames->context, sealed, target);
}

static bool decompress(struct bytes compressed, uint8_t *target, size_t length, struct workspace *workspace)
{
    if (workspace->decompressor == NULL && (workspace->decompressor = ZSTD_createDCtx()) == NULL) {
        return false;
    }
    return ZSTD_decompressDCtx(workspace->decompressor, target, length, compressed.data, compressed.length) == length;
}

static bool decode_frame(const struct frames *frames, size_t index, const uint8_t *stored, uint8_t *target,
                         struct workspace *workspace)
{
    const size_t length = frame_data_length(frames, index), compressed = frame_compressed_length(frames, index);
    const bool is_encrypted = frames->key.length != 0;
    if (is_encrypted && compressed) {
        return decrypt(frames, index, stored, workspace->compressed, workspace) &&
               decompress((struct bytes){workspace->compressed, compressed}, target, length, workspace);
    }
    if (is_encrypted) {
        return decrypt(frames, index, stored, target, workspace);
    }
    if (compressed) {
        return decompress((struct bytes){stored, compressed}, target, length, workspace);
    }
    memcpy(target, stored, length);
    return true;
}

bool decode_frames(const struct frames *frames, const uint8_t *stored, size_t offset, size_t length, uint8_t *target,
                   struct workspace *workspace)
{
    for (size_t done = 0, taken; done < length; done += taken) {
        const size_t index = (offset + done) / FRAME_BYTES, skipped = (offset + done) % FRAME_BYTES;
        taken = smaller(length - done, FRAME_BYTES - skipped);
        const bool is_whole = taken == frame_data_length(frames, index);
        if (!decode_frame(frames, index, stored, is_whole ? target + done : workspace->frame, workspace)) {
            return false;
        }
        if (!is_whole) {
            memcpy(target + done, workspace->frame + skipped, taken);
        }
        stored += frame_stored_length(frames, index);
    }
    return true;
}
