// The codecs' scalar inner loops, as specified by cuda_src/elements.h. Compiled for every instruction set: as the
// portable table, and for the tails and rare cases of the vector code. Do not use the standard library here: the linker
// could use an inline function compiled for this instruction set everywhere.

static inline uint16_t load_u16(const uint8_t* from) {
    uint16_t word;
    __builtin_memcpy(&word, from, 2);
    return word;
}

static inline float load_f32(const uint8_t* from) {
    float word;
    __builtin_memcpy(&word, from, 4);
    return word;
}

static inline int64_t block_length(int64_t num_left) {
    return num_left < HPCPS_BLOCK ? num_left : (int64_t)HPCPS_BLOCK;
}

static inline float sum_of(const float* x, const float* residual, int64_t i) {
    return residual != nullptr ? x[i] + residual[i] : x[i];
}

// The new residual of an element that is not finite, or whose block is not.
static inline float kept(float residual) { return hpcps_is_finite(residual) ? residual : 0.0f; }

static inline void keep_all(float* residual, int64_t numel) {
    if (residual == nullptr) return;
    for (int64_t i = 0; i < numel; ++i) residual[i] = kept(residual[i]);
}

// --- encode ---------------------------------------------------------------------------------------------------------

// fp16 and bf16. Instantiated with and without a residual, because a test per element would prevent vectorization.
template <bool FEEDBACK, uint16_t (*SEND)(float), float (*READ)(uint16_t)>
static inline int64_t encode_words(const float* __restrict x, float* __restrict residual, uint8_t* __restrict out,
                                   int64_t numel) {
    int64_t num_not_finite = 0;
    for (int64_t i = 0; i < numel; ++i) {
        const float old = FEEDBACK ? residual[i] : 0.0f, v = FEEDBACK ? x[i] + old : x[i];
        const uint16_t sent = SEND(v);
        __builtin_memcpy(out + 2 * i, &sent, 2);
        num_not_finite += !hpcps_is_finite(v);
        if (FEEDBACK) {
            const float left = v - READ(sent), stays = kept(old);
            residual[i] = hpcps_is_finite(v) ? left : stays;
        }
    }
    return num_not_finite;
}

static inline uint16_t send_fp16(float v) { return hpcps_half_sent(v); }
static inline float read_fp16(uint16_t half) { return hpcps_of_half(half); }
static inline uint16_t send_bf16(float v) { return hpcps_bfloat_sent(v); }
static inline float read_bf16(uint16_t bfloat) { return hpcps_of_bfloat(bfloat); }

static int64_t encode_fp16_plain(const float* x, float* residual, uint8_t* out, int64_t numel) {
    return residual != nullptr ? encode_words<true, send_fp16, read_fp16>(x, residual, out, numel)
                               : encode_words<false, send_fp16, read_fp16>(x, nullptr, out, numel);
}

static int64_t encode_bf16_plain(const float* x, float* residual, uint8_t* out, int64_t numel) {
    return residual != nullptr ? encode_words<true, send_bf16, read_bf16>(x, residual, out, numel)
                               : encode_words<false, send_bf16, read_bf16>(x, nullptr, out, numel);
}

// One block of v, at most HPCPS_BLOCK elements; returns the scale byte.
static uint8_t encode_int8_block(const float* __restrict v, float* __restrict residual, uint8_t* __restrict values,
                                 int64_t numel) {
    uint32_t largest = 0;
    for (int64_t i = 0; i < numel; ++i) largest = hpcps_magnitude(v[i]) > largest ? hpcps_magnitude(v[i]) : largest;
    const uint8_t byte = hpcps_int8_scale_byte(largest);
    if (byte == HPCPS_INT8_NOT_FINITE) {
        for (int64_t i = 0; i < numel; ++i) values[i] = 0;
        keep_all(residual, numel);
        return byte;
    }
    const float scale = hpcps_int8_scale(byte), inverse = hpcps_int8_inverse(byte);
    for (int64_t i = 0; i < numel; ++i) values[i] = (uint8_t)hpcps_int8_sent(v[i] * inverse, byte);
    if (residual != nullptr)
        for (int64_t i = 0; i < numel; ++i) residual[i] = v[i] - (float)(int8_t)values[i] * scale;
    return byte;
}

static int64_t count_not_finite(const float* v, int64_t numel) {
    int64_t number = 0;
    for (int64_t i = 0; i < numel; ++i) number += !hpcps_is_finite(v[i]);
    return number;
}

static int64_t encode_int8_plain(const float* __restrict x, float* __restrict residual, uint8_t* __restrict scales,
                                 uint8_t* __restrict values, int64_t numel) {
    int64_t num_not_finite = 0;
    float v[HPCPS_BLOCK];
    for (int64_t begin = 0; begin < numel; begin += HPCPS_BLOCK) {
        const int64_t length = block_length(numel - begin);
        float* left = residual != nullptr ? residual + begin : nullptr;
        for (int64_t i = 0; i < length; ++i) v[i] = sum_of(x + begin, left, i);
        *scales = encode_int8_block(v, left, values + begin, length);
        if (*scales++ == HPCPS_INT8_NOT_FINITE) num_not_finite += count_not_finite(v, length);
    }
    return num_not_finite;
}

// One block of v, padded with zeros to HPCPS_BLOCK elements; writes only the sign bytes that numel needs.
static float encode_onebit_block(const float* __restrict v, float* __restrict residual, uint8_t* __restrict bits,
                                 int64_t numel) {
    float lanes[HPCPS_LANES] = {};
    for (int64_t row = 0; row < HPCPS_BLOCK; row += HPCPS_LANES)
        for (int64_t lane = 0; lane < HPCPS_LANES; ++lane)
            lanes[lane] += hpcps_float(hpcps_magnitude(v[row + lane]));
    const float scale = hpcps_onebit_scale(lanes, (int32_t)numel);
    if (!hpcps_is_finite(scale)) {
        for (int64_t byte = 0; 8 * byte < numel; ++byte) bits[byte] = 0;
        keep_all(residual, numel);
        return scale;
    }
    for (int64_t byte = 0; 8 * byte < numel; ++byte) {
        uint32_t eight = 0;
        for (int64_t bit = 0; bit < 8; ++bit) {
            const int64_t i = 8 * byte + bit;
            eight |= (i < numel ? hpcps_bits(v[i]) >> 31 : 0u) << bit;
        }
        bits[byte] = (uint8_t)eight;
    }
    if (residual != nullptr)
        for (int64_t i = 0; i < numel; ++i)
            residual[i] = v[i] - hpcps_float(hpcps_bits(scale) | (hpcps_bits(v[i]) & 0x80000000u));
    return scale;
}

static int64_t encode_onebit_plain(const float* __restrict x, float* __restrict residual, uint8_t* __restrict scales,
                                   uint8_t* __restrict bits, int64_t numel) {
    int64_t num_not_finite = 0;
    float v[HPCPS_BLOCK];
    for (int64_t begin = 0; begin < numel; begin += HPCPS_BLOCK) {
        const int64_t length = block_length(numel - begin);
        float* left = residual != nullptr ? residual + begin : nullptr;
        for (int64_t i = 0; i < length; ++i) v[i] = sum_of(x + begin, left, i);
        for (int64_t i = length; i < HPCPS_BLOCK; ++i) v[i] = 0.0f;
        const float scale = encode_onebit_block(v, left, bits + begin / 8, length);
        if (!hpcps_is_finite(scale)) num_not_finite += count_not_finite(v, length);
        __builtin_memcpy(scales, &scale, 4);
        scales += 4;
    }
    return num_not_finite;
}

static int64_t collect_plain(const float* __restrict x, float* __restrict residual, int64_t numel, uint32_t first_index,
                             uint32_t threshold, uint32_t likely, Candidate* __restrict out) {
    int64_t number = 0;
    for (int64_t i = 0; i < numel; ++i) {
        const float v = sum_of(x, residual, i);
        const uint32_t size = hpcps_magnitude(v);
        if (residual != nullptr)
            residual[i] = size >= HPCPS_INFINITY_BITS ? kept(residual[i])
                          : size >= likely            ? v - hpcps_float(rounded_to_half(v))
                                                      : v;
        out[number].index = first_index + (uint32_t)i;
        out[number].value = v;
        number += size >= threshold;
    }
    return number;
}

// --- decode and add -------------------------------------------------------------------------------------------------

#define HPCPS_ADD_PLAIN(name, value_at)                                                                             \
    static void name(float* __restrict acc, const uint8_t* __restrict values, float weight, int64_t numel,          \
                     bool assign) {                                                                                 \
        if (assign)                                                                                                 \
            for (int64_t i = 0; i < numel; ++i) acc[i] = weight * (value_at);                                       \
        else                                                                                                        \
            for (int64_t i = 0; i < numel; ++i) acc[i] += weight * (value_at);                                      \
    }
HPCPS_ADD_PLAIN(add_fp32_plain, load_f32(values + 4 * i))
HPCPS_ADD_PLAIN(add_fp16_plain, hpcps_of_half(load_u16(values + 2 * i)))
HPCPS_ADD_PLAIN(add_bf16_plain, hpcps_of_bfloat(load_u16(values + 2 * i)))
#undef HPCPS_ADD_PLAIN

static void add_onebit_plain(float* __restrict acc, const uint8_t* __restrict scales, const uint8_t* __restrict bits,
                             float weight, int64_t numel, bool assign) {
    for (int64_t begin = 0; begin < numel; begin += HPCPS_BLOCK, scales += 4) {
        const int64_t end = begin + block_length(numel - begin);
        const uint32_t factor = hpcps_bits(weight * load_f32(scales));
        for (int64_t i = begin; i < end; ++i) {
            const float term = hpcps_float(factor ^ ((uint32_t)(bits[i / 8] >> (i % 8)) << 31));
            acc[i] = assign ? term : acc[i] + term;
        }
    }
}

// One block of payloads that share weight and scale.
static void add_int8_block_plain(float* __restrict acc, const uint8_t* const* values, int64_t num_payloads,
                                 int64_t begin, int64_t numel, float factor, bool assign) {
    int32_t sum[HPCPS_BLOCK] = {};
    for (int64_t payload = 0; payload < num_payloads; ++payload)
        for (int64_t i = 0; i < numel; ++i) sum[i] += (int8_t)values[payload][begin + i];
    if (assign)
        for (int64_t i = 0; i < numel; ++i) acc[i] = factor * (float)sum[i];
    else
        for (int64_t i = 0; i < numel; ++i) acc[i] += factor * (float)sum[i];
}

template <typename AddBlock>
static inline void add_int8_runs(float* acc, const uint8_t* const* scales, const uint8_t* const* values,
                                 int64_t num_payloads, float weight, int64_t numel, bool assign, AddBlock add_block) {
    for (int64_t begin = 0, block = 0; begin < numel; begin += HPCPS_BLOCK, ++block) {
        const int64_t length = block_length(numel - begin);
        for (int64_t first = 0, last; first < num_payloads; first = last) {
            const uint8_t byte = scales[first][block];
            for (last = first + 1; last < num_payloads && scales[last][block] == byte; ++last) {
            }
            add_block(acc + begin, values + first, last - first, begin, length, weight * hpcps_int8_scale(byte),
                      assign && first == 0);
        }
    }
}

[[maybe_unused]] static void add_int8_plain(float* acc, const uint8_t* const* scales, const uint8_t* const* values,
                           int64_t num_payloads, float weight, int64_t numel, bool assign) {
    add_int8_runs(acc, scales, values, num_payloads, weight, numel, assign, add_int8_block_plain);
}
