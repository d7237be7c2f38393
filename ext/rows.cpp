#include "rows.h"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <functional>
#include <mutex>
#include <new>
#include <numeric>
#include <stdexcept>
#include <string>
#include <utility>

#include "pool.h"

namespace hpcps {
namespace {

// SplitMix64's output function.
uint64_t mix(uint64_t x) {
    x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9;
    x = (x ^ x >> 27) * 0x94d049bb133111eb;
    return x ^ x >> 31;
}

struct Term {
    int64_t id;
    const float* values;
};

// A stable merge without a branch on the ids, which would be mispredicted for every other one.
void merge(const Term* one, const Term* middle, const Term* end, Term* out) {
    const Term* other = middle;
    while (one < middle && other < end) {
        const int64_t is_other = other->id < one->id;
        *out++ = one[(other - one) & -is_other];
        other += is_other;
        one += 1 - is_other;
    }
    std::copy(other, end, std::copy(one, middle, out));
}

// Sorts all gradients by id, stably. Fastest for ids that are already sorted, as those of a batch are.
std::vector<Term> sort_by_id(const std::vector<RowGradients>& gradients, int64_t dim) {
    const auto is_before = [](const Term& one, const Term& other) { return one.id < other.id; };
    std::vector<int64_t> ends{0};
    for (const RowGradients& each : gradients) ends.push_back(ends.back() + each.num_ids);
    std::vector<Term> terms(static_cast<size_t>(ends.back()));
    const auto begin_of = [&](size_t list) { return terms.data() + ends[std::min(list, gradients.size())]; };
    for (size_t list = 0; list < gradients.size(); ++list) {
        const auto [ids, values, num_ids] = gradients[list];
        Term* const own = begin_of(list);
        for (int64_t i = 0; i < num_ids; ++i) own[i] = {ids[i], values + i * dim};
        if (!std::is_sorted(ids, ids + num_ids)) std::stable_sort(own, own + num_ids, is_before);
    }
    std::vector<Term> merged(gradients.size() > 1 ? terms.size() : 0);
    for (size_t num = 1; num < gradients.size(); num *= 2) {
        for (size_t list = 0; list < gradients.size(); list += 2 * num)
            merge(begin_of(list), begin_of(list + num), begin_of(list + 2 * num), merged.data() + ends[list]);
        terms.swap(merged);
    }
    return terms;
}

// Sums, starting from zero, a term and the following terms with the same id.
float* sum_terms(const Term* first, const Term* end, int64_t dim, float* __restrict sum) {
    for (int64_t column = 0; column < dim; ++column) sum[column] = 0.0f + first->values[column];
    for (const Term* term = first + 1; term < end && term->id == first->id; ++term)
        for (int64_t column = 0; column < dim; ++column) sum[column] += term->values[column];
    return sum;
}

int64_t state_dim_of(Rule rule, int64_t dim) {
    return rule == Rule::SGD ? 0 : rule == Rule::ROWWISE_ADAGRAD ? 1 : rule == Rule::ADAGRAD ? dim : 2 * dim;
}

// A row whose gradient is all zeros, such as the padding row, is not in use and does not decay.
void decay(float* __restrict row, float* __restrict gradient, int64_t dim, StepScalars scalars) {
    if (std::all_of(gradient, gradient + dim, [](float g) { return g == 0; })) return;
    for (int64_t i = 0; i < dim; ++i) {
        gradient[i] += scalars.weight_decay * row[i];
        row[i] *= scalars.shrink;
    }
}

// Sums in eight lanes, which vectorizes and gives the same bits on every CPU.
float mean_square(const float* values, int64_t dim) {
    constexpr int64_t NUM_LANES = 8;
    float lanes[NUM_LANES] = {};
    int64_t at = 0;
    for (; at + NUM_LANES <= dim; at += NUM_LANES)
        for (int64_t i = 0; i < NUM_LANES; ++i) lanes[i] += values[at + i] * values[at + i];
    for (int64_t i = 0; at + i < dim; ++i) lanes[i] += values[at + i] * values[at + i];
    return std::accumulate(lanes, lanes + NUM_LANES, 0.0f) / static_cast<float>(dim);
}

// A choice by bit masks. With ?: the compiler makes a store conditional, and does not vectorize the loop.
float choose(bool condition, float one, float other) {
    uint32_t bits, other_bits;
    std::memcpy(&bits, &one, sizeof bits);
    std::memcpy(&other_bits, &other, sizeof bits);
    const uint32_t mask = -static_cast<uint32_t>(condition);
    bits = (bits & mask) | (other_bits & ~mask);
    std::memcpy(&one, &bits, sizeof bits);
    return one;
}

// hpcps/torch/optim.py derives this form of FTRL-Proximal.
void apply_ftrl(float* __restrict row, float* __restrict sum, float* __restrict penalty,
                const float* __restrict gradient, int64_t dim, StepScalars scalars) {
    const float lr = scalars.step_size, l1 = scalars.l1, l2 = scalars.l2;
    for (int64_t i = 0; i < dim; ++i) sum[i] += gradient[i] * gradient[i];
    if (lr == 0) return;
    for (int64_t i = 0; i < dim; ++i) {
        const float g = gradient[i], weight = row[i], before = penalty[i];
        const float root = std::sqrt(sum[i]) + scalars.beta;
        const float minus_z = root * weight / lr + (before - g);
        const float clipped = choose(minus_z < -l1, -l1, choose(minus_z > l1, l1, minus_z));
        const float moved = weight - lr * ((g + (clipped + l2 * weight - before)) / (root + lr * l2));
        const float next = choose(clipped == minus_z, 0.0f, moved);
        row[i] = choose(g * g != 0, next, weight);
        penalty[i] = choose(g * g != 0, clipped + l2 * next, before);
    }
}

// The order of operations is torch's, for sparse gradients. The gradient is overwritten.
void apply(Rule rule, float* __restrict row, float* __restrict gradient, int64_t dim, float factor,
           const StepScalars& scalars) {
    const StepScalars local = scalars;  // a local copy cannot alias the rows
    float* const __restrict first = row + dim;
    if (local.weight_decay != 0 || local.shrink != 1) decay(row, gradient, dim, local);
    if (rule == Rule::SGD) {
        for (int64_t i = 0; i < dim; ++i) row[i] -= local.step_size * (gradient[i] * factor);
    } else if (rule == Rule::ADAGRAD) {
        for (int64_t i = 0; i < dim; ++i) {
            const float g = gradient[i] * factor;
            first[i] += g * g;
            row[i] -= local.step_size * (g / (std::sqrt(first[i]) + local.eps));
        }
    } else if (rule == Rule::ROWWISE_ADAGRAD) {
        for (int64_t i = 0; i < dim; ++i) gradient[i] *= factor;
        *first += mean_square(gradient, dim);
        const float root = std::sqrt(*first) + local.eps;
        const float rate = root == 0 ? 0.0f : local.step_size / root;
        for (int64_t i = 0; i < dim; ++i) row[i] -= rate * gradient[i];
    } else if (rule == Rule::FTRL) {
        for (int64_t i = 0; i < dim; ++i) gradient[i] *= factor;
        apply_ftrl(row, first, first + dim, gradient, dim, local);
    } else {
        float* const __restrict second = first + dim;
        for (int64_t i = 0; i < dim; ++i) {
            const float g = gradient[i] * factor;
            first[i] += (g - first[i]) * local.mean_rate;
            second[i] += (g * g - second[i]) * local.square_rate;
            row[i] -= local.step_size * (first[i] / (std::sqrt(second[i]) + local.eps));
        }
    }
}

// unique_ids for ids below 2^num_bits, at most 2^32. It sorts all ids with their positions and has no unpredictable
// branch, which is faster than hashing while they fit in the cache.
int64_t unique_small_ids(const int64_t* ids, int64_t num_ids, int num_bits, int64_t* unique, int64_t* indices) {
    constexpr int MAX_DIGIT_BITS = 11;
    const int num_passes = (num_bits + MAX_DIGIT_BITS - 1) / MAX_DIGIT_BITS;
    const int digit_bits = (num_bits + num_passes - 1) / num_passes;
    const uint64_t mask = (uint64_t{1} << digit_bits) - 1;
    const std::unique_ptr<uint64_t[]> buffer(new uint64_t[static_cast<size_t>(2 * num_ids)]);
    uint64_t *pairs = buffer.get(), *other = pairs + num_ids;
    for (int64_t i = 0; i < num_ids; ++i) pairs[i] = static_cast<uint64_t>(ids[i]) << 32 | static_cast<uint64_t>(i);
    for (int shift = 32; shift < 32 + num_bits; shift += digit_bits) {
        uint32_t next[(1 << MAX_DIGIT_BITS) + 1];
        std::fill_n(next, mask + 2, 0);
        for (int64_t i = 0; i < num_ids; ++i) ++next[(pairs[i] >> shift & mask) + 1];
        std::partial_sum(next, next + mask + 1, next);
        for (int64_t i = 0; i < num_ids; ++i) other[next[pairs[i] >> shift & mask]++] = pairs[i];
        std::swap(pairs, other);
    }
    int64_t last = -1;
    for (int64_t i = 0, previous = -1; i < num_ids; ++i) {
        const int64_t id = static_cast<int64_t>(pairs[i] >> 32), position = static_cast<uint32_t>(pairs[i]);
        last += id != previous;
        previous = id;
        unique[last] = id;
        indices[position] = last;
    }
    return last + 1;
}

}  // namespace

RowTable::RowTable(uint64_t num_rows, int64_t dim, uint64_t seed, double scale, Rule rule, int64_t extra_slots,
                   const std::shared_ptr<RowMemory>& memory)
    : num_rows(num_rows),
      dim(dim),
      state_dim(state_dim_of(rule, dim) + dim * extra_slots),
      rule(rule),
      seed_(seed),
      unit_(static_cast<float>(scale / std::sqrt((65536.0 * 65536.0 - 1) / 3))),
      rows_(num_rows, dim + state_dim, memory) {}

// Each output of a per-row SplitMix64 stream yields two columns. With x and y each the sum of two of its 16-bit fields,
// the columns are x + y - mean and x - y. They are uncorrelated, and each is a sum of four uniform variables.
void RowTable::write_initial_values(int64_t id, float* values, int64_t width) const {
    using Bits = uint64_t __attribute__((vector_size(16)));
    using Ints = int32_t __attribute__((vector_size(16)));
    using Floats = float __attribute__((vector_size(16)));
    constexpr uint64_t STEP = 0x9e3779b97f4a7c15, PIECES = 0x0000ffff0000ffff, LOW = 0xffffffff;
    auto next_four = [at = mix(seed_ + mix(static_cast<uint64_t>(id))), unit = unit_]() mutable {
        const Bits bits{mix(at + STEP), mix(at + 2 * STEP)}, sums = (bits & PIECES) + (bits >> 16 & PIECES);
        const Bits x = sums & LOW, y = sums >> 32, pairs = ((x + y - 2 * 65535) & LOW) | (x - y) << 32;
        at += 2 * STEP;
        return __builtin_convertvector(reinterpret_cast<Ints>(pairs), Floats) * unit;
    };
    for (int64_t num_left = width; num_left > 0; num_left -= 4, values += 4) {
        const Floats four = next_four();
        if (num_left >= 4) std::memcpy(values, &four, sizeof four);
        else for (int64_t i = 0; i < num_left; ++i) values[i] = four[i];
    }
}

void RowTable::look_up(const int64_t* ids, int64_t num_ids, float* out, bool stored_only) const {
    const std::shared_lock<std::shared_mutex> lock(mutex_);
    for_parts(num_parts_of(num_ids * dim), num_ids, [&](int64_t, int64_t begin, int64_t end) {
        run_for_width(dim, [&](auto width) {
            rows_.for_range(ids, begin, end, width, [=](int64_t i, const float* row, uint32_t) {
                if (row != nullptr) std::memcpy(out + i * width, row, static_cast<size_t>(width) * sizeof(float));
                else if (stored_only) std::fill_n(out + i * width, int64_t{width}, 0.0f);
                else write_initial_values(ids[i], out + i * width, width);
            });
        });
    });
}

// One thread owns all rows of an index part. It visits them by ascending id, so gradients are read sequentially.
void RowTable::step(const std::vector<RowGradients>& gradients, float factor, const StepScalars& scalars) {
    const std::vector<Term> terms = sort_by_id(gradients, dim);
    struct Task {
        std::vector<int64_t> ids;
        std::vector<const Term*> first_terms;
        std::vector<float> sum;
    };
    std::vector<Task> tasks(static_cast<size_t>(num_parts_of(static_cast<int64_t>(terms.size()) * dim)));
    for (Task& task : tasks) {
        task.ids.reserve(terms.size() / tasks.size()), task.first_terms.reserve(terms.size() / tasks.size());
        task.sum.resize(static_cast<size_t>(dim) + 16);  // padded by a cache line against false sharing
    }
    std::vector<int64_t> num_of(NUM_PARTS);
    const Term* const end = terms.data() + terms.size();
    for (const Term* term = terms.data(); term < end; ++term) {
        if (term > terms.data() && term[-1].id == term->id) continue;
        const size_t part = part_of(term->id);
        Task& task = tasks[part * tasks.size() / NUM_PARTS];
        task.ids.push_back(term->id), task.first_terms.push_back(term), ++num_of[part];
    }
    const std::unique_lock<std::shared_mutex> lock(mutex_);
    rows_.reserve(num_of);
    run_parts(static_cast<int64_t>(tasks.size()), [&](int64_t thread) {
        Task& task = tasks[static_cast<size_t>(thread)];
        const int64_t num_ids = static_cast<int64_t>(task.ids.size());
        run_for_width(dim, [&](auto width) {
            rows_.for_range(task.ids.data(), 0, num_ids, rows_.width, [&](int64_t i, float* row, uint32_t place) {
                if (i + 8 < num_ids) prefetch(task.first_terms[i + 8]->values, width);
                if (row != nullptr) {
                    rows_.save_for_snapshot(place);
                } else {
                    row = rows_.add(task.ids[i]);
                    write_initial_values(task.ids[i], row, width);
                    std::fill_n(row + width, state_dim, scalars.first_state);
                }
                apply(rule, row, sum_terms(task.first_terms[i], end, width, task.sum.data()), width, factor, scalars);
            });
        });
    });
}

int64_t RowTable::read(const int64_t* ids, int64_t num_ids, float* values, float* state) const {
    const std::shared_lock<std::shared_mutex> lock(mutex_);
    const int64_t num_threads = num_parts_of(num_ids * (dim + state_dim));
    std::atomic<int64_t> missing{num_ids};
    rows_.for_rows(num_threads, ids, num_ids, rows_.width, [&](int64_t i, const float* row, uint32_t) {
        for (int64_t first = missing; row == nullptr && i < first;) missing.compare_exchange_weak(first, i);
    });
    if (missing < num_ids) return missing;
    rows_.for_rows(num_threads, ids, num_ids, rows_.width, [&](int64_t i, const float* row, uint32_t) {
        std::copy_n(row, dim, values + i * dim);
        std::copy_n(row + dim, state_dim, state + i * state_dim);
    });
    return -1;
}

template <typename SetState>
void RowTable::store(const int64_t* ids, int64_t num_ids, const float* values, const SetState& set_state) {
    std::vector<int64_t> num_of(NUM_PARTS);
    for (int64_t i = 0; i < num_ids; ++i) ++num_of[part_of(ids[i])];
    const std::unique_lock<std::shared_mutex> lock(mutex_);
    rows_.reserve(num_of);
    rows_.for_rows(1, ids, num_ids, rows_.width, [&](int64_t i, float* row, uint32_t place) {
        const bool is_new = row == nullptr;
        if (is_new) row = rows_.add(ids[i]);
        else rows_.save_for_snapshot(place);
        std::copy_n(values + i * dim, dim, row);
        set_state(i, row + dim, is_new);
    });
}

void RowTable::restore(const int64_t* ids, int64_t num_ids, const float* values, const float* state) {
    store(ids, num_ids, values,
          [&](int64_t i, float* own, bool) { std::copy_n(state + i * state_dim, state_dim, own); });
}

void RowTable::write(const int64_t* ids, int64_t num_ids, const float* values, float first_state) {
    store(ids, num_ids, values, [&](int64_t, float* own, bool is_new) {
        if (is_new) std::fill_n(own, state_dim, first_state);
    });
}

void RowTable::forget(const int64_t* ids, int64_t num_ids) {
    const std::unique_lock<std::shared_mutex> lock(mutex_);
    for (int64_t i = 0; i < num_ids; ++i) rows_.remove(ids[i]);
}

std::vector<int64_t> RowTable::touched(int part, int num_parts) const {
    std::shared_lock<std::shared_mutex> lock(mutex_);
    std::vector<int64_t> ids =
        part < 0 ? rows_.ids() : rows_.ids_of(static_cast<size_t>(part), static_cast<size_t>(num_parts));
    lock.unlock();
    if (!std::is_sorted(ids.begin(), ids.end())) std::sort(ids.begin(), ids.end());
    return ids;
}

void RowTable::begin_copy() {
    const std::unique_lock<std::shared_mutex> lock(mutex_);
    rows_.begin_copy();
}

int64_t RowTable::copy(int64_t max_rows, int64_t* ids, float* values, float* state) {
    const std::unique_lock<std::shared_mutex> lock(mutex_);
    for (int64_t i = 0; i < max_rows; ++i) {
        const auto [id, row] = rows_.next_in_snapshot();
        if (row == nullptr) return i;
        ids[i] = id;
        std::copy_n(row, dim, values + i * dim);
        std::copy_n(row + dim, state_dim, state + i * state_dim);
    }
    return max_rows;
}

int64_t RowTable::num_bytes() const {
    const std::shared_lock<std::shared_mutex> lock(mutex_);
    return rows_.num_bytes();
}

// Most ids of a batch are repeats, so ids are first deduplicated by hashing and only the unique ones are radix-sorted.
int64_t unique_ids(const int64_t* ids, int64_t num_ids, int64_t* unique, int64_t* indices) {
    constexpr uint64_t SIGN = uint64_t{1} << 63, DIGIT_BITS = 11, DIGITS = (1 << DIGIT_BITS) - 1;
    if (num_ids <= 1 << 14) {
        const uint64_t bits = std::accumulate(ids, ids + num_ids, uint64_t{1}, std::bit_or<uint64_t>());
        if (bits >> 32 == 0) return unique_small_ids(ids, num_ids, 64 - __builtin_clzll(bits), unique, indices);
    }
    std::vector<uint32_t> slots(static_cast<size_t>(2 * num_ids));  // numbers from 1
    const auto home = [&](int64_t id) { return (mix(static_cast<uint64_t>(id)) >> 32) * slots.size() >> 32; };
    uint32_t num = 0;
    for (int64_t i = 0; i < num_ids; ++i) {
        if (i + AHEAD < num_ids) __builtin_prefetch(&slots[home(ids[i + AHEAD])]);
        size_t at = home(ids[i]);
        while (slots[at] != 0 && unique[slots[at] - 1] != ids[i])
            if (++at == slots.size()) at = 0;
        if (slots[at] == 0) unique[num] = ids[i], slots[at] = ++num;
        indices[i] = slots[at] - 1;
    }
    const std::vector<uint64_t> keys(unique, unique + num);
    uint64_t differ = 0;
    for (const uint64_t key : keys) differ |= key ^ keys[0];
    uint32_t *order = slots.data(), *other = order + num;
    std::iota(order, order + num, 0);
    for (uint64_t shift = 0; shift < 64 && differ >> shift != 0; shift += DIGIT_BITS) {
        const auto digit = [&](uint32_t number) { return (keys[number] ^ SIGN) >> shift & DIGITS; };
        uint32_t next[DIGITS + 2] = {};
        for (uint32_t number = 0; number < num; ++number) ++next[digit(number) + 1];
        std::partial_sum(std::begin(next), std::end(next), next);
        for (uint32_t i = 0; i < num; ++i) other[next[digit(order[i])]++] = order[i];
        std::swap(order, other);
    }
    for (uint32_t i = 0; i < num; ++i) unique[i] = static_cast<int64_t>(keys[order[i]]), other[order[i]] = i;
    for (int64_t i = 0; i < num_ids; ++i) indices[i] = other[indices[i]];
    return num;
}

void find_ids(const int64_t* known, int64_t num_known, const int64_t* ids, int64_t num_ids, int64_t* indices) {
    constexpr int64_t NEAR = 8;  // known ids after the last match that are scanned without a branch
    for (int64_t i = 0, at = 0; i < num_ids; ++i) {
        const int64_t id = ids[i];
        if (i > 0 && id >= ids[i - 1] && at + NEAR < num_known && id <= known[at + NEAR])
            for (int64_t from = at, near = 0; near < NEAR; ++near) at += known[from + near] < id;
        else at = std::lower_bound(known, known + num_known, id) - known;
        indices[i] = at < num_known ? at | -int64_t{known[at] != id} : -1;
    }
}

}  // namespace hpcps
