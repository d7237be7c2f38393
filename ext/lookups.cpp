#include "lookups.h"

#include <algorithm>

#include "row_store.h"

namespace hpcps {
namespace {

constexpr int64_t ROWS_AHEAD = 16;  // prefetch distance

// Calls use(dim, bag, begin, end, divisor) for each bag.
template <typename Use>
void for_bags(const Bags bags, int64_t width, const Use use) {
    const int64_t size = bags.num_bags > 0 ? bags.num_places / bags.num_bags : 0;
    run_for_width(width, [=](auto dim) {
        if (bags.offsets == nullptr && size == 1) {  // the usual feature, for which the inner loop vanishes
            for (int64_t bag = 0; bag < bags.num_bags; ++bag) use(dim, bag, bag, bag + 1, 1.0f);
            return;
        }
        for (int64_t bag = 0, begin = 0; bag < bags.num_bags; ++bag) {
            const int64_t end = bags.offsets != nullptr ? bags.offsets[bag + 1] : begin + size;
            const int64_t count =
                bags.is_mean ? end - begin - std::count(bags.places + begin, bags.places + end, bags.padding) : 1;
            use(dim, bag, begin, end, static_cast<float>(std::max<int64_t>(count, 1)));
            begin = end;
        }
    });
}

void assign(float* __restrict sum, const float* __restrict term, int64_t dim) {
    for (int64_t column = 0; column < dim; ++column) sum[column] = 0.0f + term[column];
}

void add(float* __restrict sum, const float* __restrict term, int64_t dim, float divisor) {
    if (divisor == 1) for (int64_t column = 0; column < dim; ++column) sum[column] += term[column];
    else for (int64_t column = 0; column < dim; ++column) sum[column] += term[column] / divisor;
}

}  // namespace

void pool_rows(const Bags& bags, const float* rows, int64_t width, float* out) {
    for_bags(bags, width, [=](int64_t dim, int64_t bag, int64_t begin, int64_t end, float divisor) {
        float* const sum = out + bag * dim;
        if (bag + ROWS_AHEAD < bags.num_bags) prefetch(sum + ROWS_AHEAD * dim, dim);
        bool is_empty = true;
        for (int64_t i = begin; i < end; ++i) {
            if (i + ROWS_AHEAD < bags.num_places) prefetch(rows + bags.places[i + ROWS_AHEAD] * dim, dim);
            if (bags.places[i] == bags.padding) continue;
            if (is_empty) assign(sum, rows + bags.places[i] * dim, dim);
            else add(sum, rows + bags.places[i] * dim, dim, 1);
            is_empty = false;
        }
        if (is_empty) std::fill_n(sum, dim, 0.0f);
        if (divisor != 1) for (int64_t column = 0; column < dim; ++column) sum[column] /= divisor;
    });
}

void unpool_rows(const Bags& bags, const float* gradients, int64_t stride, int64_t width, float* out,
                 int64_t num_rows) {
    std::fill_n(out, num_rows * width, 0.0f);
    for_bags(bags, width, [=](int64_t dim, int64_t bag, int64_t begin, int64_t end, float divisor) {
        const float* const term = gradients + bag * stride;
        if (bag + ROWS_AHEAD < bags.num_bags) prefetch(term + ROWS_AHEAD * stride, dim);
        for (int64_t i = begin; i < end; ++i) {
            if (i + ROWS_AHEAD < bags.num_places) prefetch(out + bags.places[i + ROWS_AHEAD] * dim, dim);
            if (bags.places[i] != bags.padding) add(out + bags.places[i] * dim, term, dim, divisor);
        }
    });
}

}  // namespace hpcps
