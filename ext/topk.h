// Top-k: selecting and writing the elements, and reading an untrusted payload.
#pragma once
#include <cstdint>
#include <string>

#include "codec.h"

namespace hpcps {

// As encode in codec.h, for TOPK and at least one element.
Encoded encode_topk(const float* x, float* residual, uint8_t* out, int64_t numel, int64_t keep);

// Returns why the bytes are not a valid payload of numel elements, or an empty string; see payload_fault in codec.h.
std::string topk_fault(const uint8_t* payload, int64_t num_bytes, int64_t numel);

// Iterates over a payload in ascending index order. It never reads outside the payload and its index never decreases,
// even if the bytes are invalid or change concurrently (a peer may write into an RMA window).
class TopkReader {
public:
    TopkReader(const uint8_t* payload, int64_t num_bytes);

    int64_t index() const { return index_; }  // of the current element; END after the last one
    float value() const;
    void advance();

    static constexpr int64_t END = INT64_MAX;

private:
    const uint8_t* gap_;
    const uint8_t* gaps_end_;
    const uint8_t* half_;
    int64_t num_left_;  // including the current element
    int64_t index_ = -1;
    float unit_ = 0;    // 2^exponent
};

}  // namespace hpcps
