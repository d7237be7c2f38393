// One server's rows of a large embedding table. Only updated or restored rows take memory; the initial values of all
// other rows are computed on demand. Thread-safe: a lock admits many readers or one writer.
#pragma once
#include <cstdint>
#include <memory>
#include <shared_mutex>
#include <vector>

#include "row_store.h"

namespace hpcps {

constexpr uint64_t MAX_ROWS = uint64_t{1} << 63;
constexpr int64_t MAX_EXTRA_SLOTS = 16;

enum class Rule { SGD, ADAGRAD, SPARSE_ADAM, ROWWISE_ADAGRAD, FTRL };

// The scalars of torch's update formulas, precomputed from the optimizer options.
struct StepScalars {
    float step_size, eps, first_state;
    float mean_rate, square_rate;  // 1 - beta1, 1 - beta2
    float weight_decay, shrink;    // the L2 penalty, and the factor of decoupled weight decay
    float l1, l2, beta;            // FTRL
};

struct RowGradients {
    const int64_t* ids;
    const float* values;
    int64_t num_ids;
};

class RowTable {
public:
    // extra_slots: state slots after the rule's own, for an optimizer that the caller applies with read and restore.
    RowTable(uint64_t num_rows, int64_t dim, uint64_t seed, double scale, Rule rule, int64_t extra_slots,
             const std::shared_ptr<RowMemory>& memory);

    // In all methods, ids are in [0, num_rows). out has dim values per id. stored_only: other rows are zeros.
    void look_up(const int64_t* ids, int64_t num_ids, float* out, bool stored_only = false) const;

    // Sums the gradients of equal ids in the order given, scales them by factor, and updates each row once.
    // Throws before any effect if allocation fails.
    void step(const std::vector<RowGradients>& gradients, float factor, const StepScalars& scalars);

    // Returns -1, or the position of the first id that is not stored; in that case nothing is written.
    int64_t read(const int64_t* ids, int64_t num_ids, float* values, float* state) const;
    void restore(const int64_t* ids, int64_t num_ids, const float* values, const float* state);
    // Stored rows keep their optimizer state; the state of new rows is filled with first_state.
    void write(const int64_t* ids, int64_t num_ids, const float* values, float first_state);

    void forget(const int64_t* ids, int64_t num_ids);  // resets rows to their initial values
    // Stored ids, ascending: of consecutive index parts, or with part -1 of all.
    std::vector<int64_t> touched(int part, int num_parts) const;

    // Takes a snapshot while updates continue. Each copy call writes the next rows, unordered, and returns their count,
    // which is 0 at the end.
    void begin_copy();
    int64_t copy(int64_t max_rows, int64_t* ids, float* values, float* state);

    int64_t num_touched() const { return rows_.num_rows(); }
    int64_t num_bytes() const;

    const uint64_t num_rows;
    const int64_t dim, state_dim;
    const Rule rule;

private:
    template <typename SetState>
    void store(const int64_t* ids, int64_t num_ids, const float* values, const SetState& set_state);
    void write_initial_values(int64_t id, float* values, int64_t width) const;
    const uint64_t seed_;
    const float unit_;
    RowStore rows_;  // per row: dim values, then the optimizer state
    mutable std::shared_mutex mutex_;
};

// Writes the sorted unique ids and the inverse indices; returns the number of unique ids. num_ids is below 2^31.
int64_t unique_ids(const int64_t* ids, int64_t num_ids, int64_t* unique, int64_t* indices);

// Writes the index of each id in the sorted array known, or -1 if it is absent. Fastest if ids are sorted too.
void find_ids(const int64_t* known, int64_t num_known, const int64_t* ids, int64_t num_ids, int64_t* indices);

}  // namespace hpcps
