// One server's rows of a big embedding table. Only rows that were stepped or restored take memory; the values of all
// others are computed when they are asked for. Any thread may call: a lock admits many readers or one writer.
#pragma once
#include <cstdint>
#include <memory>
#include <shared_mutex>
#include <vector>

#include "row_store.h"

namespace hpcps {

constexpr uint64_t MOST_ROWS = uint64_t{1} << 63;

enum class Rule { SGD, ADAGRAD, SPARSE_ADAM };  // its number: how many floats of state a value has

// What torch's formulas make of lr and the like before rows come in.
struct RuleNumbers {
    float step_size, eps, first_state;
    float mean_rate, square_rate;  // 1 - beta1, 1 - beta2
};

struct RowGradients {
    const int64_t* ids;
    const float* values;
    int64_t num_ids;
};

class RowTable {
public:
    RowTable(uint64_t num_rows, int64_t dim, uint64_t seed, double scale, Rule rule,
             const std::shared_ptr<RowMemory>& memory);

    // Ids are from 0 to below num_rows everywhere; out has dim values an id.
    void look_up(const int64_t* ids, int64_t num_ids, float* out) const;

    // Adds up the gradients of equal ids in the order given, times factor, and applies the rule once to each row.
    // Throws before any effect where there is no room.
    void step(const std::vector<RowGradients>& gradients, float factor, const RuleNumbers& numbers);

    // Returns the position of the first id that is not stored, without effect; else -1.
    int64_t read(const int64_t* ids, int64_t num_ids, float* values, float* state) const;
    void restore(const int64_t* ids, int64_t num_ids, const float* values, const float* state);
    // Rows that are stored keep their state, that of the others begins with first_state.
    void write(const int64_t* ids, int64_t num_ids, const float* values, float first_state);

    void forget(const int64_t* ids, int64_t num_ids);    // they have their first values again
    std::vector<int64_t> touched(int part = -1) const;  // ascending; of one of NUM_PARTS, or all

    // All stored rows as they are now, in no order, while steps go on: each call gives the next ones, 0 is the end.
    void begin_copy();
    int64_t copy(int64_t most, int64_t* ids, float* values, float* state);

    int64_t num_touched() const { return rows_.num_rows(); }
    int64_t num_bytes() const;

    const uint64_t num_rows;
    const int64_t dim, state_dim;
    const Rule rule;

private:
    template <typename SetState>
    void store(const int64_t* ids, int64_t num_ids, const float* values, const SetState& set_state);
    void write_first_values(int64_t id, float* values) const;
    void apply(float* row, const float* gradient, float factor, const RuleNumbers& numbers) const;
    const uint64_t seed_;
    const float unit_;
    RowStore rows_;  // dim values, and then the state of the rule
    mutable std::shared_mutex mutex_;
};

// Writes each id once, rising, and the place of each among them; returns how many differ. num_ids is below 2^31.
int64_t unique_ids(const int64_t* ids, int64_t num_ids, int64_t* unique, int64_t* places);

// Writes where each id stands among the known ones, which rise; -1 where it does not. Quickest where ids rise too.
void find_ids(const int64_t* known, int64_t num_known, const int64_t* ids, int64_t num_ids, int64_t* places);

// Adds each row of gradients to the places of its ids, which follow each other, num_each a row: what the rows of a batch
// get from it. Places are from 0 to below num_rows; out has as many rows, whatever they held.
void sum_rows(const int64_t* places, int64_t num_gradients, int64_t num_each, const float* gradients, int64_t dim,
              float* out, int64_t num_rows);

}  // namespace hpcps
