#include "lookups.h"

#include <algorithm>

#include "isa.h"
#include "row_store.h"

namespace hpcps {
namespace {

constexpr int64_t ROWS_AHEAD = 8;  // prefetch distance

// Calls use(bag, begin, end, divisor) for each bag.
template <typename Use>
void for_bags(const Bags& bags, const Use& use) {
    const int64_t size = bags.num_bags > 0 ? bags.num_places / bags.num_bags : 0;
    run_vectorized([&] {
        for (int64_t bag = 0, begin = 0; bag < bags.num_bags; ++bag) {
            const int64_t end = bags.offsets != nullptr ? bags.offsets[bag + 1] : begin + size;
            const int64_t count =
                bags.is_mean ? end - begin - std::count(bags.places + begin, bags.places + end, bags.padding) : 1;
            use(bag, begin, end, static_cast<float>(std::max<int64_t>(count, 1)));
            begin = end;
        }
    });
}

}  // namespace

void pool_rows(const Bags& bags, const float* rows, int64_t dim, float* out) {
    for_bags(bags, [&](int64_t bag, int64_t begin, int64_t end, float divisor) {
        float* const __restrict sum = out + bag * dim;
        bool is_empty = true;
        for (int64_t i = begin; i < end; ++i) {
            if (i + ROWS_AHEAD < bags.num_places) prefetch(rows + bags.places[i + ROWS_AHEAD] * dim, dim);
            if (bags.places[i] == bags.padding) continue;
            const float* const __restrict row = rows + bags.places[i] * dim;
            if (is_empty) for (int64_t column = 0; column < dim; ++column) sum[column] = 0.0f + row[column];
            else for (int64_t column = 0; column < dim; ++column) sum[column] += row[column];
            is_empty = false;
        }
        if (is_empty) std::fill_n(sum, dim, 0.0f);
        if (divisor != 1) for (int64_t column = 0; column < dim; ++column) sum[column] /= divisor;
    });
}

void unpool_rows(const Bags& bags, const float* gradients, int64_t stride, int64_t dim, float* out, int64_t num_rows) {
    std::fill_n(out, num_rows * dim, 0.0f);
    for_bags(bags, [&](int64_t bag, int64_t begin, int64_t end, float divisor) {
        const float* const __restrict term = gradients + bag * stride;
        if (bag + ROWS_AHEAD < bags.num_bags) prefetch(term + ROWS_AHEAD * stride, dim);
        for (int64_t i = begin; i < end; ++i) {
            if (i + ROWS_AHEAD < bags.num_places) prefetch(out + bags.places[i + ROWS_AHEAD] * dim, dim);
            if (bags.places[i] == bags.padding) continue;
            float* const __restrict sum = out + bags.places[i] * dim;
            if (divisor == 1) for (int64_t column = 0; column < dim; ++column) sum[column] += term[column];
            else for (int64_t column = 0; column < dim; ++column) sum[column] += term[column] / divisor;
        }
    });
}

}  // namespace hpcps
