/* Decryption and decompression of frames, as dwd/codec/segment_frames.py and the disk cache write them. */
#pragma once

#include "workspace.h"

/*
 * Writes a range of the frames' data to `target`. `stored` holds exactly the frames that the range touches, and may be
 * the workspace's `stored` or `joined`. Returns false if one is damaged.
 */
bool decode_frames(const struct frames *frames, const uint8_t *stored, size_t offset, size_t length, uint8_t *target,
                   struct workspace *workspace);
