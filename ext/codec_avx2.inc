// The codecs' inner loops for AVX2 with F16C. Bit-identical to codec_plain.inc, which handles array tails and values
// that are not finite or out of range. Stores go through the cache, because the output is sent or read next. Do not use
// the standard library here.

static inline __m256 load8(const float* from) { return _mm256_loadu_ps(from); }
static inline __m256i bits8(__m256 v) { return _mm256_castps_si256(v); }
static inline __m256i magnitude8(__m256 v) { return _mm256_and_si256(bits8(v), _mm256_set1_epi32(0x7fffffff)); }

// Requests the 32 floats that lie 8 KiB further on. The hardware prefetcher stops at each page and pauses while a loop
// computes. The address may be outside the array, since a prefetch never faults.
static inline void prefetch32(const void* now) {
    const uintptr_t ahead = (uintptr_t)now + 8192;
    __builtin_prefetch((const void*)ahead, 0, 2);
    __builtin_prefetch((const void*)(ahead + 64), 0, 2);
}

// An offset into the residual, which may be null.
template <bool FEEDBACK>
static inline float* at(float* residual, int64_t i) {
    return FEEDBACK ? residual + i : nullptr;
}

template <bool FEEDBACK>
static inline __m256 sum8(const float* x, const float* residual, int64_t i) {
    return FEEDBACK ? _mm256_add_ps(load8(x + i), load8(residual + i)) : load8(x + i);
}

// True if any of 16 magnitudes exceeds a bound; magnitudes are non-negative as integers.
static inline bool any_above(__m256 a, __m256 b, uint32_t bound) {
    const __m256i limit = _mm256_set1_epi32((int32_t)bound);
    const __m256i above = _mm256_cmpgt_epi32(_mm256_max_epi32(magnitude8(a), magnitude8(b)), limit);
    return _mm256_movemask_epi8(above) != 0;
}

// Elements before the next 32-byte boundary, at most numel: stores that cross cache lines cost twice as much.
static inline int64_t elems_to_boundary(const float* at, int64_t numel) {
    const int64_t number = (int64_t)(((0 - (uintptr_t)at) & 31) / sizeof(float));
    return number < numel ? number : numel;
}

// --- encode ---------------------------------------------------------------------------------------------------------

template <bool FEEDBACK>
static int64_t encode_fp16_loop(const float* x, float* residual, uint8_t* out, int64_t numel) {
    int64_t i = FEEDBACK ? elems_to_boundary(residual, numel) : 0;
    int64_t num_not_finite = encode_fp16_plain(x, residual, out, i);
    for (; i + 16 <= numel; i += 16) {
        const __m256 a = sum8<FEEDBACK>(x, residual, i), b = sum8<FEEDBACK>(x, residual, i + 8);
        if (__builtin_expect(any_above(a, b, HPCPS_HALF_MAX_BITS), 0)) {
            num_not_finite += encode_fp16_plain(x + i, at<FEEDBACK>(residual, i), out + 2 * i, 16);
            continue;
        }
        const __m128i low = _mm256_cvtps_ph(a, _MM_FROUND_TO_NEAREST_INT);
        const __m128i high = _mm256_cvtps_ph(b, _MM_FROUND_TO_NEAREST_INT);
        _mm256_storeu_si256((__m256i*)(out + 2 * i), _mm256_set_m128i(high, low));
        if (FEEDBACK) {
            _mm256_storeu_ps(residual + i, _mm256_sub_ps(a, _mm256_cvtph_ps(low)));
            _mm256_storeu_ps(residual + i + 8, _mm256_sub_ps(b, _mm256_cvtph_ps(high)));
        }
    }
    return num_not_finite + encode_fp16_plain(x + i, at<FEEDBACK>(residual, i), out + 2 * i, numel - i);
}

static int64_t encode_fp16(const float* x, float* residual, uint8_t* out, int64_t numel) {
    return residual != nullptr ? encode_fp16_loop<true>(x, residual, out, numel)
                               : encode_fp16_loop<false>(x, nullptr, out, numel);
}

// Rounds to the upper 16 bits; the magnitudes must be in range.
static inline __m256i bfloat8(__m256 v) {
    const __m256i bits = bits8(v), odd = _mm256_and_si256(_mm256_srli_epi32(bits, 16), _mm256_set1_epi32(1));
    return _mm256_srli_epi32(_mm256_add_epi32(_mm256_add_epi32(bits, _mm256_set1_epi32(0x7fff)), odd), 16);
}

static inline __m256 of_bfloat8(__m256i bfloat) { return _mm256_castsi256_ps(_mm256_slli_epi32(bfloat, 16)); }

template <bool FEEDBACK>
static int64_t encode_bf16_loop(const float* x, float* residual, uint8_t* out, int64_t numel) {
    int64_t i = FEEDBACK ? elems_to_boundary(residual, numel) : 0;
    int64_t num_not_finite = encode_bf16_plain(x, residual, out, i);
    for (; i + 16 <= numel; i += 16) {
        const __m256 a = sum8<FEEDBACK>(x, residual, i), b = sum8<FEEDBACK>(x, residual, i + 8);
        if (__builtin_expect(any_above(a, b, HPCPS_BFLOAT_MAX_BITS), 0)) {
            num_not_finite += encode_bf16_plain(x + i, at<FEEDBACK>(residual, i), out + 2 * i, 16);
            continue;
        }
        const __m256i low = bfloat8(a), high = bfloat8(b);
        const __m256i packed = _mm256_permute4x64_epi64(_mm256_packus_epi32(low, high), 0xd8);  // packs within halves
        _mm256_storeu_si256((__m256i*)(out + 2 * i), packed);
        if (FEEDBACK) {
            _mm256_storeu_ps(residual + i, _mm256_sub_ps(a, of_bfloat8(low)));
            _mm256_storeu_ps(residual + i + 8, _mm256_sub_ps(b, of_bfloat8(high)));
        }
    }
    return num_not_finite + encode_bf16_plain(x + i, at<FEEDBACK>(residual, i), out + 2 * i, numel - i);
}

static int64_t encode_bf16(const float* x, float* residual, uint8_t* out, int64_t numel) {
    return residual != nullptr ? encode_bf16_loop<true>(x, residual, out, numel)
                               : encode_bf16_loop<false>(x, nullptr, out, numel);
}

static inline uint32_t largest_of8(__m256i numbers) {
    __m128i most = _mm_max_epi32(_mm256_castsi256_si128(numbers), _mm256_extracti128_si256(numbers, 1));
    most = _mm_max_epi32(most, _mm_shuffle_epi32(most, 0x4e));
    return (uint32_t)_mm_cvtsi128_si32(_mm_max_epi32(most, _mm_shuffle_epi32(most, 0xb1)));
}

// Stores v for one full block and returns its largest magnitude.
template <bool FEEDBACK>
static inline uint32_t largest_of_block(const float* x, const float* residual, float* v) {
    __m256i most[4] = {_mm256_setzero_si256(), _mm256_setzero_si256(), _mm256_setzero_si256(), _mm256_setzero_si256()};
    for (int i = 0; i < HPCPS_BLOCK; i += 32)
        for (int j = 0; j < 4; ++j) {
            const __m256 sum = sum8<FEEDBACK>(x, residual, i + 8 * j);
            if (FEEDBACK) _mm256_store_ps(v + i + 8 * j, sum);
            most[j] = _mm256_max_epi32(most[j], magnitude8(sum));
        }
    return largest_of8(_mm256_max_epi32(_mm256_max_epi32(most[0], most[1]), _mm256_max_epi32(most[2], most[3])));
}

template <bool FEEDBACK>
static inline void quantise_block(const float* x, const float* v, float* residual, uint8_t* values, uint8_t byte) {
    const __m256 scale = _mm256_set1_ps(hpcps_int8_scale(byte)), inverse = _mm256_set1_ps(hpcps_int8_inverse(byte));
    const __m256i in_order = _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7);  // packing works within halves
    for (int i = 0; i < HPCPS_BLOCK; i += 32) {
        prefetch32(x + i);
        if (FEEDBACK) prefetch32(residual + i);
        __m256i whole[4];
        for (int j = 0; j < 4; ++j) {
            const __m256 each = load8(v + i + 8 * j);
            whole[j] = _mm256_cvtps_epi32(_mm256_mul_ps(each, inverse));
            if (FEEDBACK)
                _mm256_storeu_ps(residual + i + 8 * j,
                                 _mm256_sub_ps(each, _mm256_mul_ps(_mm256_cvtepi32_ps(whole[j]), scale)));
        }
        const __m256i packed =
            _mm256_packs_epi16(_mm256_packs_epi32(whole[0], whole[1]), _mm256_packs_epi32(whole[2], whole[3]));
        _mm256_storeu_si256((__m256i*)(values + i), _mm256_permutevar8x32_epi32(packed, in_order));
    }
}

// Computes the scales of several blocks before quantizing them, which avoids dependency stalls and reads memory in runs
// that are long enough for the prefetcher.
template <bool FEEDBACK>
static int64_t encode_int8_loop(const float* x, float* residual, uint8_t* scales, uint8_t* values, int64_t numel) {
    constexpr int64_t GROUP = 8;  // blocks: 8 KiB, which stay in the L1 cache
    const int64_t num_whole = numel / HPCPS_BLOCK;
    int64_t num_not_finite = 0, i = 0;
    alignas(32) float sums[GROUP][HPCPS_BLOCK];
    for (int64_t first = 0; first < num_whole; first += GROUP) {
        const int64_t last = num_whole - first < GROUP ? num_whole : first + GROUP;
        for (int64_t block = first; block < last; ++block) {
            const int64_t begin = block * HPCPS_BLOCK;
            scales[block] = hpcps_int8_scale_byte(
                largest_of_block<FEEDBACK>(x + begin, at<FEEDBACK>(residual, begin), sums[block - first]));
        }
        for (int64_t block = first; block < last; ++block, i += HPCPS_BLOCK) {
            float* const left = at<FEEDBACK>(residual, i);
            if (__builtin_expect(scales[block] >= HPCPS_INT8_LARGEST, 0))  // clamped or not finite
                num_not_finite += encode_int8_plain(x + i, left, scales + block, values + i, HPCPS_BLOCK);
            else
                quantise_block<FEEDBACK>(x + i, FEEDBACK ? sums[block - first] : x + i, left, values + i, scales[block]);
        }
    }
    return num_not_finite +
           encode_int8_plain(x + i, at<FEEDBACK>(residual, i), scales + num_whole, values + i, numel - i);
}

static int64_t encode_int8(const float* x, float* residual, uint8_t* scales, uint8_t* values, int64_t numel) {
    return residual != nullptr ? encode_int8_loop<true>(x, residual, scales, values, numel)
                               : encode_int8_loop<false>(x, nullptr, scales, values, numel);
}

// Stores v for one full block and computes the signs and the 32 partial sums of magnitudes.
template <bool FEEDBACK>
static inline void sum_block(const float* x, const float* residual, float* v, float* lanes, uint32_t* signs) {
    __m256 sums[4] = {_mm256_setzero_ps(), _mm256_setzero_ps(), _mm256_setzero_ps(), _mm256_setzero_ps()};
    for (int row = 0; row < HPCPS_BLOCK / HPCPS_LANES; ++row) {
        uint32_t word = 0;
        for (int j = 0; j < 4; ++j) {
            const int place = HPCPS_LANES * row + 8 * j;
            const __m256 each = sum8<FEEDBACK>(x, residual, place);
            if (FEEDBACK) _mm256_store_ps(v + place, each);
            sums[j] = _mm256_add_ps(sums[j], _mm256_castsi256_ps(magnitude8(each)));
            word |= (uint32_t)_mm256_movemask_ps(each) << (8 * j);
        }
        signs[row] = word;
    }
    for (int j = 0; j < 4; ++j) _mm256_store_ps(lanes + 8 * j, sums[j]);
}

template <bool FEEDBACK>
static int64_t encode_onebit_loop(const float* x, float* residual, uint8_t* scales, uint8_t* bits, int64_t numel) {
    int64_t num_not_finite = 0, i = 0;
    alignas(32) float sums[HPCPS_BLOCK], lanes[HPCPS_LANES];
    uint32_t signs[HPCPS_BLOCK / 32];
    const __m256 minus = _mm256_set1_ps(-0.0f);
    for (; i + HPCPS_BLOCK <= numel; i += HPCPS_BLOCK, scales += 4) {
        sum_block<FEEDBACK>(x + i, at<FEEDBACK>(residual, i), sums, lanes, signs);
        const float scale = hpcps_onebit_scale(lanes, HPCPS_BLOCK);
        if (__builtin_expect(!hpcps_is_finite(scale), 0)) {
            num_not_finite +=
                encode_onebit_plain(x + i, at<FEEDBACK>(residual, i), scales, bits + i / 8, HPCPS_BLOCK);
            continue;
        }
        __builtin_memcpy(scales, &scale, 4);
        __builtin_memcpy(bits + i / 8, signs, sizeof signs);
        if (FEEDBACK)
            for (int j = 0; j < HPCPS_BLOCK; j += 8) {
                const __m256 each = load8(sums + j);
                const __m256 sent = _mm256_or_ps(_mm256_and_ps(each, minus), _mm256_set1_ps(scale));
                _mm256_storeu_ps(residual + i + j, _mm256_sub_ps(each, sent));
            }
    }
    return num_not_finite +
           encode_onebit_plain(x + i, at<FEEDBACK>(residual, i), scales, bits + i / 8, numel - i);
}

static int64_t encode_onebit(const float* x, float* residual, uint8_t* scales, uint8_t* bits, int64_t numel) {
    return residual != nullptr ? encode_onebit_loop<true>(x, residual, scales, bits, numel)
                               : encode_onebit_loop<false>(x, nullptr, scales, bits, numel);
}

// Appends the indices of the set bits and their elements. Branch-free for the common case of at most one in 64.
static inline int64_t append_hits(uint64_t hits, const float* v, uint32_t first_index, Candidate* out) {
    const int64_t number = __builtin_popcountll(hits);
    for (int64_t i = 0; i < 2; ++i, hits &= hits - 1) {
        const int place = __builtin_ctzll(hits | (uint64_t)1 << 63);
        out[i].index = first_index + (uint32_t)place;
        out[i].value = v[place];
    }
    for (int64_t i = 2; __builtin_expect(i < number, 0); ++i, hits &= hits - 1) {
        const int place = __builtin_ctzll(hits);
        out[i].index = first_index + (uint32_t)place;
        out[i].value = v[place];
    }
    return number;
}

template <bool FEEDBACK>
static int64_t collect_loop(const float* x, float* residual, int64_t numel, uint32_t first_index, uint32_t threshold,
                            uint32_t likely, Candidate* out) {
    const __m256i below = _mm256_set1_epi32((int32_t)threshold - 1);
    const __m256i most_finite = _mm256_set1_epi32(HPCPS_INFINITY_BITS - 1);
    int64_t number = 0, i = 0;
    for (; i + 64 <= numel; i += 64) {
        __m256 sums[8];
        __m256i largest = _mm256_setzero_si256();
        uint64_t hits = 0;
        for (int j = 0; j < 8; ++j) {
            sums[j] = sum8<FEEDBACK>(x, residual, i + 8 * j);
            const __m256i magnitude = magnitude8(sums[j]);
            const __m256 hit = _mm256_castsi256_ps(_mm256_cmpgt_epi32(magnitude, below));
            hits |= (uint64_t)_mm256_movemask_ps(hit) << (8 * j);
            largest = _mm256_max_epi32(largest, magnitude);
        }
        const uint32_t index = first_index + (uint32_t)i;
        if (__builtin_expect(_mm256_movemask_epi8(_mm256_cmpgt_epi32(largest, most_finite)) != 0, 0)) {
            number += collect_plain(x + i, at<FEEDBACK>(residual, i), 64, index, threshold, likely, out + number);
            continue;
        }
        if (FEEDBACK)
            for (int j = 0; j < 8; ++j) _mm256_storeu_ps(residual + i + 8 * j, sums[j]);
        number += append_hits(hits, FEEDBACK ? residual + i : x + i, index, out + number);
    }
    number += collect_plain(x + i, at<FEEDBACK>(residual, i), numel - i, first_index + (uint32_t)i, threshold, likely,
                            out + number);
    for (int64_t each = 0; FEEDBACK && each < number; ++each) {
        const float v = out[each].value;
        if (__builtin_expect(!hpcps_is_finite(v), 0)) continue;
        const float left = v - hpcps_float(rounded_to_half(v));
        residual[out[each].index - first_index] = hpcps_magnitude(v) >= likely ? left : v;
    }
    return number;
}

static int64_t collect(const float* x, float* residual, int64_t numel, uint32_t first_index, uint32_t threshold,
                       uint32_t likely, Candidate* out) {
    return residual != nullptr ? collect_loop<true>(x, residual, numel, first_index, threshold, likely, out)
                               : collect_loop<false>(x, nullptr, numel, first_index, threshold, likely, out);
}

// --- decode and add -------------------------------------------------------------------------------------------------

template <bool ASSIGN>
static inline void put8(float* acc, __m256 term) {
    _mm256_storeu_ps(acc, ASSIGN ? term : _mm256_add_ps(load8(acc), term));
}

template <bool ASSIGN>
static void add_fp32_loop(float* acc, const uint8_t* values, float weight, int64_t numel) {
    const __m256 factor = _mm256_set1_ps(weight);
    int64_t i = 0;
    for (; i + 32 <= numel; i += 32) {
        if (ASSIGN) prefetch32(acc + i);
        prefetch32(values + 4 * i);
        for (int64_t j = i; j < i + 32; j += 8) {
            const __m256 each = _mm256_castsi256_ps(_mm256_loadu_si256((const __m256i*)(values + 4 * j)));
            put8<ASSIGN>(acc + j, _mm256_mul_ps(factor, each));
        }
    }
    add_fp32_plain(acc + i, values + 4 * i, weight, numel - i, ASSIGN);
}

static void add_fp32(float* acc, const uint8_t* values, float weight, int64_t numel, bool assign) {
    if (assign)
        add_fp32_loop<true>(acc, values, weight, numel);
    else
        add_fp32_loop<false>(acc, values, weight, numel);
}

template <bool ASSIGN>
static void add_fp16_loop(float* acc, const uint8_t* values, float weight, int64_t numel) {
    const __m256 factor = _mm256_set1_ps(weight);
    int64_t i = 0;
    for (; i + 16 <= numel; i += 16) {
        const __m128i low = _mm_loadu_si128((const __m128i*)(values + 2 * i));
        const __m128i high = _mm_loadu_si128((const __m128i*)(values + 2 * i + 16));
        put8<ASSIGN>(acc + i, _mm256_mul_ps(factor, _mm256_cvtph_ps(low)));
        put8<ASSIGN>(acc + i + 8, _mm256_mul_ps(factor, _mm256_cvtph_ps(high)));
    }
    add_fp16_plain(acc + i, values + 2 * i, weight, numel - i, ASSIGN);
}

static void add_fp16(float* acc, const uint8_t* values, float weight, int64_t numel, bool assign) {
    if (assign)
        add_fp16_loop<true>(acc, values, weight, numel);
    else
        add_fp16_loop<false>(acc, values, weight, numel);
}

template <bool ASSIGN>
static void add_bf16_loop(float* acc, const uint8_t* values, float weight, int64_t numel) {
    const __m256 factor = _mm256_set1_ps(weight);
    int64_t i = 0;
    for (; i + 8 <= numel; i += 8) {
        const __m256i wide = _mm256_cvtepu16_epi32(_mm_loadu_si128((const __m128i*)(values + 2 * i)));
        put8<ASSIGN>(acc + i, _mm256_mul_ps(factor, of_bfloat8(wide)));
    }
    add_bf16_plain(acc + i, values + 2 * i, weight, numel - i, ASSIGN);
}

static void add_bf16(float* acc, const uint8_t* values, float weight, int64_t numel, bool assign) {
    if (assign)
        add_bf16_loop<true>(acc, values, weight, numel);
    else
        add_bf16_loop<false>(acc, values, weight, numel);
}

template <bool ASSIGN>
static void add_onebit_loop(float* acc, const uint8_t* scales, const uint8_t* bits, float weight, int64_t numel) {
    const __m256i bit = _mm256_setr_epi32(1, 2, 4, 8, 16, 32, 64, 128), minus = _mm256_set1_epi32(INT32_MIN);
    int64_t i = 0;
    for (; i + HPCPS_BLOCK <= numel; i += HPCPS_BLOCK, scales += 4) {
        const __m256i factor = _mm256_set1_epi32((int32_t)hpcps_bits(weight * load_f32(scales)));
        for (int64_t j = i; j < i + HPCPS_BLOCK; j += 8) {
            const __m256i set = _mm256_cmpeq_epi32(_mm256_and_si256(_mm256_set1_epi32(bits[j / 8]), bit), bit);
            put8<ASSIGN>(acc + j, _mm256_castsi256_ps(_mm256_xor_si256(factor, _mm256_and_si256(set, minus))));
        }
    }
    add_onebit_plain(acc + i, scales, bits + i / 8, weight, numel - i, ASSIGN);
}

static void add_onebit(float* acc, const uint8_t* scales, const uint8_t* bits, float weight, int64_t numel,
                       bool assign) {
    if (assign)
        add_onebit_loop<true>(acc, scales, bits, weight, numel);
    else
        add_onebit_loop<false>(acc, scales, bits, weight, numel);
}

static inline __m256 as_float8(__m128i eight_shorts) { return _mm256_cvtepi32_ps(_mm256_cvtepi16_epi32(eight_shorts)); }

template <bool ASSIGN>
static void add_int8_block_loop(float* acc, const uint8_t* const* values, int64_t num_payloads, int64_t begin,
                                float factor) {
    const __m256 factors = _mm256_set1_ps(factor);
    for (int i = 0; i < HPCPS_BLOCK; i += 32) {
        prefetch32(acc + i);
        __m256i low = _mm256_setzero_si256(), high = _mm256_setzero_si256();
        for (int64_t payload = 0; payload < num_payloads; ++payload) {
            const __m256i bytes = _mm256_loadu_si256((const __m256i*)(values[payload] + begin + i));
            low = _mm256_add_epi16(low, _mm256_cvtepi8_epi16(_mm256_castsi256_si128(bytes)));
            high = _mm256_add_epi16(high, _mm256_cvtepi8_epi16(_mm256_extracti128_si256(bytes, 1)));
        }
        put8<ASSIGN>(acc + i, _mm256_mul_ps(factors, as_float8(_mm256_castsi256_si128(low))));
        put8<ASSIGN>(acc + i + 8, _mm256_mul_ps(factors, as_float8(_mm256_extracti128_si256(low, 1))));
        put8<ASSIGN>(acc + i + 16, _mm256_mul_ps(factors, as_float8(_mm256_castsi256_si128(high))));
        put8<ASSIGN>(acc + i + 24, _mm256_mul_ps(factors, as_float8(_mm256_extracti128_si256(high, 1))));
    }
}

static inline void add_int8_block(float* acc, const uint8_t* const* values, int64_t num_payloads, int64_t begin,
                                  int64_t numel, float factor, bool assign) {
    if (numel < HPCPS_BLOCK || num_payloads > 255)  // 255 * -128 still fits 16 bits
        add_int8_block_plain(acc, values, num_payloads, begin, numel, factor, assign);
    else if (assign)
        add_int8_block_loop<true>(acc, values, num_payloads, begin, factor);
    else
        add_int8_block_loop<false>(acc, values, num_payloads, begin, factor);
}

static void add_int8(float* acc, const uint8_t* const* scales, const uint8_t* const* values, int64_t num_payloads,
                     float weight, int64_t numel, bool assign) {
    add_int8_runs(acc, scales, values, num_payloads, weight, numel, assign, add_int8_block);
}
