// One table of the codecs' inner loops per instruction set, all in this translation unit.
#include "codec_kernels.h"

#include "../hpcps/kernels/cuda_src/elements.h"
#include "isa.h"

#if HPCPS_HAS_AVX2_TABLE
#include <immintrin.h>
#endif

#if defined(__BYTE_ORDER__) && __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "payloads are little-endian; on this CPU hpcps runs with numpy (HPCPS_EXT=off)"
#endif

namespace hpcps {

namespace portable {
#include "codec_plain.inc"
static const CodecKernels codec_table = {encode_fp16_plain, encode_bf16_plain, encode_int8_plain, encode_onebit_plain,
                                         collect_plain,     add_fp32_plain,    add_fp16_plain,    add_bf16_plain,
                                         add_onebit_plain,  add_int8_plain};
}  // namespace portable

#if HPCPS_HAS_AVX2_TABLE
HPCPS_AVX2_BEGIN
namespace avx2 {
#include "codec_plain.inc"
#include "codec_avx2.inc"
}  // namespace avx2
HPCPS_AVX2_END
namespace avx2 {
static const CodecKernels codec_table = {encode_fp16, encode_bf16, encode_int8, encode_onebit, collect,
                                         add_fp32, add_fp16, add_bf16, add_onebit, add_int8};
}
#endif

const CodecKernels& select_codec_kernels() {
#if HPCPS_HAS_AVX2_TABLE
    if (chosen_isa() == Isa::AVX2) return avx2::codec_table;
#endif
    chosen_isa();  // throws for an invalid setting
    return portable::codec_table;
}

}  // namespace hpcps
