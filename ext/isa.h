// Selects the kernels' instruction set. The variants differ only by a target pragma: no per-file flags, no ifunc.
#pragma once

#if defined(__x86_64__)
#define HPCPS_HAS_AVX2_TABLE 1
#endif

// These macros enclose the avx2 code. They enable avx2 and f16c but not fma, so even a compiler that ignores
// -ffp-contract cannot fuse a multiply and an add.
#if defined(__clang__)
#define HPCPS_AVX2_BEGIN _Pragma("clang attribute push(__attribute__((target(\"avx2,f16c\"))), apply_to = function)")
#define HPCPS_AVX2_END _Pragma("clang attribute pop")
#else
#define HPCPS_AVX2_BEGIN _Pragma("GCC push_options") _Pragma("GCC target(\"avx2,f16c\")")
#define HPCPS_AVX2_END _Pragma("GCC pop_options")
#endif

namespace hpcps {

enum class Isa { PORTABLE, AVX2 };

// The instruction set for HPCPS_ISA (portable, avx2, auto) and this CPU; read once.
// Throws std::runtime_error if the name is unknown or the CPU lacks the instructions.
Isa chosen_isa();

#if HPCPS_HAS_AVX2_TABLE
template <typename Body>
__attribute__((target("avx2,f16c"), flatten)) void run_with_avx2(const Body& body) {
    body();
}
#endif

// Runs plain loops, which the compiler inlines here and vectorizes for the chosen instruction set.
template <typename Body>
void run_vectorized(const Body& body) {
#if HPCPS_HAS_AVX2_TABLE
    if (chosen_isa() == Isa::AVX2) return run_with_avx2(body);
#endif
    body();
}

}  // namespace hpcps
