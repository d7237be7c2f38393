#pragma once
#include <cstdint>

namespace hpcps {

// 63-bit checksum of bytes.
int64_t checksum(const uint8_t* data, int64_t num_bytes);

// The sum of the terms of bytes that begin at this 16-byte block of a longer input.
uint64_t checksum_terms(const uint8_t* data, int64_t num_bytes, uint64_t first_block);

}  // namespace hpcps
