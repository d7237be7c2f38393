// A worker's kernels on the deduplicated rows of a batch: pooling and its backward pass.
#pragma once
#include <cstdint>

namespace hpcps {

// Bag b has the rows places[offsets[b]] to places[offsets[b + 1] - 1]. Without offsets, all bags have the same size.
struct Bags {
    const int64_t* places;
    const int64_t* offsets;
    int64_t num_places, num_bags;
    int64_t padding;  // a row that belongs to no bag, or -1
    bool is_mean;
};

// Writes one row of out per bag; zeros for an empty one.
void pool_rows(const Bags& bags, const float* rows, int64_t dim, float* out);

// Overwrites the num_rows rows of out with their gradients. Those of the bags are stride elements apart.
void unpool_rows(const Bags& bags, const float* gradients, int64_t stride, int64_t dim, float* out, int64_t num_rows);

}  // namespace hpcps
