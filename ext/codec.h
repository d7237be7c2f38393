// The codecs on raw pointers: encode with error feedback, validate, decode and add. Independent of Python, so fuzzers
// and sanitizer drivers can link it (codec, codec_kernels, topk, pool, isa). cuda_src/elements.h has the formats and
// element functions. The following details apply to every implementation:
//
//   encode             int8: the elements of a non-finite block are zero. onebit: the bit is the sign bit
//                      (-0 is negative); a block whose scale is NaN has bits 0; unused bits are 0.
//                      fp32 of float64: a finite value beyond the range is sent as +-FLT_MAX.
//                      none: residual becomes +0 where v is finite.
//                      num_not_finite counts elements of v, not blocks. If x and residual are both NaN, it is
//                      unspecified which one is sent. topk: see topk.cpp.
//   decode_accumulate  term = weight * value, the weight rounded to acc's type; int8: (weight * scale) * q;
//                      onebit: (weight * scale) with the sign flipped where the bit is set. The first term is assigned
//                      if assign is set; topk then assigns +0 to all elements that it does not contain, and a later
//                      topk adds nothing to those.
//                      int8 run: consecutive payloads in the list, all int8, whose weights have the same float32 bits
//                      and whose scale bytes are equal in this block: acc += (weight * scale) * (float)(sum of q), the
//                      sum being int32. Runs are maximal and found per block.
//   decode             like decode_accumulate with one term, weight 1 and assign, except that none and fp32 of float32
//                      keep all bits of a NaN.
#pragma once
#include <cstdint>
#include <string>
#include <vector>

namespace hpcps {

enum Codec : int { NONE = 0, FP32 = 1, FP16 = 2, BF16 = 3, INT8 = 4, ONEBIT = 5, TOPK = 6, NUM_CODECS = 7 };

const char* codec_name(Codec codec);

// Maximum array length for top-k, whose counts have 32 bits.
constexpr int64_t TOPK_MOST_ELEMS = 0xffffffff;

// Maximum payload size, equal to CodecSpec.wire_bytes. Only top-k uses keep; only none uses itemsize (4 or 8).
int64_t wire_bytes(Codec codec, int64_t numel, int64_t itemsize, int64_t keep);

struct Encoded {
    int64_t num_bytes;
    int64_t num_not_finite;
};

// out holds at least wire_bytes; residual may be null; nothing overlaps. float64: none and fp32 only.
// keep: 1 to numel for top-k (0 where numel is 0), else ignored. Throws std::bad_alloc before any effect.
Encoded encode(Codec codec, const float* x, float* residual, uint8_t* out, int64_t numel, int64_t keep);
Encoded encode(Codec codec, const double* x, double* residual, uint8_t* out, int64_t numel, int64_t keep);

// Returns why the bytes are not a valid payload of numel elements, or an empty string. Messages:
//   "fp16 payload of 9 bytes, need 10 for 5 elements"
//   "topk payload of 9 bytes, need at least 16 for its header"
//   "topk payload of 99 bytes for 50 elements is damaged: its last header word is 1, need 0"
//   "...: exponent 113, need -126 to 112"         "...: 51 values, need at most 50"
//   "topk payload of 99 bytes, need 100 for 20 values in 44 gap bytes"
//   "...: its 44 gap bytes are not 20 gaps"       (too few or too many, or a gap of more than 5 bytes)
//   "...: element 50, need at most 49"            (the first one beyond the end)
// Checked in this order: header, last word, exponent, count, size, then the gaps from first to last.
std::string payload_fault(Codec codec, const uint8_t* payload, int64_t num_bytes, int64_t numel, int64_t itemsize);

struct Term {
    Codec codec;
    const uint8_t* payload;  // any alignment; validated by payload_fault
    int64_t num_bytes;
    double weight;
};

// acc += sum of weight * decoded, in the order given, or acc = that sum. At least one term. float64: none, fp32 only.
void decode_accumulate(float* acc, int64_t numel, const std::vector<Term>& terms, bool assign);
void decode_accumulate(double* acc, int64_t numel, const std::vector<Term>& terms, bool assign);

void decode(Codec codec, const uint8_t* payload, int64_t num_bytes, float* out, int64_t numel);
void decode(Codec codec, const uint8_t* payload, int64_t num_bytes, double* out, int64_t numel);

}  // namespace hpcps
