// The codecs' inner loops for one instruction set, on a range of an array. They do not check their arguments.
#pragma once
#include <cstdint>

#include "../hpcps/kernels/cuda_src/elements.h"

namespace hpcps {

// Bits of v rounded to 11 significant bits: the value that top-k sends unless its half is subnormal or saturated.
HPCPS_ELEMENT uint32_t rounded_to_half(float v) {
    const uint32_t bits = hpcps_bits(v);
    return (bits + 0x0fffu + ((bits >> 13) & 1u)) & ~0x1fffu;
}

// A candidate element for top-k.
struct Candidate {
    uint32_t index;
    float value;
};

// Encoders send v = x + residual and store the error in residual, which may be null; see codec.h for non-finite values.
// They return the number of non-finite elements of v. Payload pointers may be unaligned.
struct CodecKernels {
    int64_t (*encode_fp16)(const float* x, float* residual, uint8_t* out, int64_t numel);
    int64_t (*encode_bf16)(const float* x, float* residual, uint8_t* out, int64_t numel);
    int64_t (*encode_int8)(const float* x, float* residual, uint8_t* scales, uint8_t* values, int64_t numel);
    int64_t (*encode_onebit)(const float* x, float* residual, uint8_t* scales, uint8_t* bits, int64_t numel);

    // Top-k: appends every element whose magnitude bits reach the threshold (1 to the bits of infinity), including all
    // non-finite ones, and returns their number. out holds numel elements. The residual becomes v, or from the
    // magnitude `likely` upward v - rounded_to_half(v): the error if it is sent, stored while it is in the cache.
    int64_t (*collect)(const float* x, float* residual, int64_t numel, uint32_t first_index, uint32_t threshold,
                       uint32_t likely, Candidate* out);

    // acc += term, or acc = term where assign is set.
    void (*add_fp32)(float* acc, const uint8_t* values, float weight, int64_t numel, bool assign);
    void (*add_fp16)(float* acc, const uint8_t* values, float weight, int64_t numel, bool assign);
    void (*add_bf16)(float* acc, const uint8_t* values, float weight, int64_t numel, bool assign);
    void (*add_onebit)(float* acc, const uint8_t* scales, const uint8_t* bits, float weight, int64_t numel,
                       bool assign);
    // Consecutive payloads with equal weights; summed as integers where their scale bytes are equal.
    void (*add_int8)(float* acc, const uint8_t* const* scales, const uint8_t* const* values, int64_t num_payloads,
                     float weight, int64_t numel, bool assign);
};

// The table for HPCPS_ISA and this CPU; throws like chosen_isa.
const CodecKernels& select_codec_kernels();

}  // namespace hpcps
