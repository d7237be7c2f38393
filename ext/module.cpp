// The Python module hpcps._native. It checks the kernels' preconditions, then releases the GIL. Arrays must be
// one-dimensional, contiguous, aligned, in native byte order and on the CPU, and must not overlap if one is written.
// They are never converted or copied. codec_module.cpp binds the codecs, rows_module.cpp the embedding rows, and
// lookups_module.cpp the pooling of rows, which takes matrices.
#include <nanobind/nanobind.h>
#include <nanobind/ndarray.h>
#include <nanobind/stl/string.h>

#include "arrays.h"
#include "checksum.h"
#include "codec_module.h"
#include "columns.h"
#if HPCPS_WITH_CUDA
#include "cuda_module.h"
#endif
#include "isa.h"
#include "lookups_module.h"
#include "rows_module.h"

namespace hpcps {
namespace {

int64_t checksum_of(const Input& data) {
    const View from = look_bytes(data, "checksum data");
    nb::gil_scoped_release released;
    return checksum(readable<uint8_t>(from), from.numel);
}

uint64_t checksum_terms_of(const Input& data, uint64_t first_block) {
    const View from = look_bytes(data, "checksum data");
    nb::gil_scoped_release released;
    return checksum_terms(readable<uint8_t>(from), from.numel, first_block);
}

}  // namespace
}  // namespace hpcps

NB_MODULE(_native, module) {
    using namespace hpcps;
    using nb::literals::operator""_a;
    nanobind::set_leak_warnings(false);  // a table may live until the process ends
    module.attr("isa") = chosen_isa() == Isa::AVX2 ? "avx2" : "portable";
    module.def("checksum", &checksum_of, "data"_a.noconvert(), "63-bit checksum of bytes");
    module.def("checksum_terms", &checksum_terms_of, "data"_a.noconvert(), "first_block"_a, "a part of a checksum");
    add_codecs(module);
    add_row_table(module);
    add_lookups(module);
    add_columns(module);
#if HPCPS_WITH_CUDA
    bind_cuda(module);
#endif
}
