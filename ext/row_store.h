// An index from ids to rows, and the rows at stable addresses. Not thread-safe except where stated.
//
//   key of an id  40 bits: 8 select a part of the index, 32 are stored in the slot next to the row number. Keys are
//                 unique for ids below 2^40; in larger tables the id stored with each row resolves collisions
//   parts         grow one at a time, each at a different size, so that no step waits for a full rehash
//   rows          live in slabs and are numbered from 1
//
// That hash index takes about 25 bytes per stored row. Where 4 bytes for every possible id are less, the store changes
// for good to a direct index: an array of row numbers by id. A store with bounded memory does not, because a snapshot
// in the order of the ids would read its file at random.
#pragma once
#include <algorithm>
#include <atomic>
#include <cstdint>
#include <cstdlib>
#include <memory>
#include <type_traits>
#include <utility>
#include <vector>

#include "isa.h"
#include "pool.h"
#include "row_memory.h"

namespace hpcps {

constexpr int64_t NUM_PARTS = 256;
constexpr int64_t AHEAD = 32;  // prefetch distance in ids, a power of two

inline uint64_t key_of(int64_t id) {
    constexpr uint64_t SPREAD = 0x9e3779b97f4a7c15, MASK = (uint64_t{1} << 40) - 1;  // odd, so invertible
    const uint64_t all = static_cast<uint64_t>(id), key = (all ^ all >> 40 << 13) * SPREAD & MASK;
    return (key ^ key >> 20) * SPREAD & MASK;
}

inline size_t part_of(int64_t id) { return key_of(id) >> 32; }
inline uint32_t slot_key_of(int64_t id) { return static_cast<uint32_t>(key_of(id)); }

inline void prefetch(const void* memory, int64_t num_floats) {
    for (int64_t at = 0; at < num_floats; at += 16) __builtin_prefetch(static_cast<const float*>(memory) + at);
}

// Calls use(dim) as run_vectorized does, with a compile-time constant for the usual widths. For so short a row, setting
// up a loop of unknown length costs more than its arithmetic.
template <typename Use>
void run_for_width(int64_t dim, const Use& given) {
    run_vectorized([&] {
        const Use use = given;  // a local copy cannot alias the rows, so its fields stay in registers
        if (dim == 16) use(std::integral_constant<int64_t, 16>{});
        else if (dim == 32) use(std::integral_constant<int64_t, 32>{});
        else if (dim == 64) use(std::integral_constant<int64_t, 64>{});
        else use(dim);
    });
}

struct Free {
    void operator()(void* memory) const { std::free(memory); }
};
template <typename Element>
using Block = std::unique_ptr<Element[], Free>;

struct Slot {
    uint32_t key, number;  // number 0: empty
};

// Open addressing with linear probing, ordered by key. At least one slot is always empty.
struct Slots {
    Slot* first;
    uint64_t capacity;

    Slot* home(uint32_t key) const { return first + (key * capacity >> 32); }
    template <typename Fits>
    Slot* find(uint32_t key, const Fits& fits) const {  // the matching slot, or else the next empty one
        Slot* slot = home(key);
        while (slot->number != 0 && !(slot->key == key && fits(slot->number)))
            if (++slot == first + capacity) slot = first;
        return slot;
    }
};

class RowStore {
public:
    RowStore(uint64_t num_ids, int64_t width, const std::shared_ptr<RowMemory>& memory);
    ~RowStore();

    // Calls use(position, row, place) for every id, with null for an id that is not stored. The id's slot is
    // prefetched first and, AHEAD ids later, the first num_floats of its row.
    template <typename Use>
    void for_rows(int64_t num_threads, const int64_t* ids, int64_t num_ids, int64_t num_floats, const Use& use) const {
        for_parts(num_threads, num_ids, [&](int64_t, int64_t begin, int64_t end) {
            for_range(ids, begin, end, num_floats, use);
        });
    }

    // The same for the positions from begin to end, in this thread.
    template <typename Use>
    void for_range(const int64_t* ids, int64_t begin, int64_t end, int64_t num_floats, const Use& use) const {
        if (direct_ != nullptr) return for_direct_rows(ids, begin, end, num_floats, use);
        float* rows[AHEAD];
        uint32_t numbers[AHEAD];
        uint64_t keys[AHEAD];
        const bool is_exact = is_exact_;
        for (int64_t i = begin - 2 * AHEAD; i < end; ++i) {
            const int64_t near = i + AHEAD, far = near + AHEAD;
            float*& row = rows[static_cast<uint64_t>(i) % AHEAD];  // of i, then of near
            uint32_t& number = numbers[static_cast<uint64_t>(i) % AHEAD];
            uint64_t& key = keys[static_cast<uint64_t>(i) % AHEAD];  // of near, then of far
            if (i >= begin) {
                if (!is_exact && number > 0 && id_of(number) != ids[i]) {
                    number = find(ids[i])->number;
                    row = number > 0 ? row_of(number) : nullptr;
                }
                use(i, row, number);
            }
            if (near >= begin && near < end) {
                const Slots& slots = parts_[key >> 32].slots;
                number = slots.find(static_cast<uint32_t>(key), [](uint32_t) { return true; })->number;
                row = number > 0 ? row_of(number) : nullptr;
                if (number > 0) prefetch(row, num_floats);
                if (number > 0 && !is_exact) __builtin_prefetch(&id_of(number));
            }
            if (far < end) {
                key = key_of(ids[far]);
                __builtin_prefetch(parts_[key >> 32].slots.home(static_cast<uint32_t>(key)));
            }
        }
    }

    void reserve(const std::vector<int64_t>& num_new);  // additional rows per part; throws before any effect
    float* add(int64_t id);   // returns the new or existing row; reserve first. Thread-safe for different parts
    void remove(int64_t id);  // no effect if the id is not stored; the row's memory is reused
    std::vector<int64_t> ids() const;
    std::vector<int64_t> ids_of(size_t first_part, size_t num_parts) const;  // scans all of a direct index

    float* row_of(uint32_t number) const { return rows_.at(int64_t{number} - 1); }

    int64_t num_rows() const { return num_used_ - std::max<int64_t>(num_free_, 0); }
    int64_t num_bytes() const { return num_rows() * (width * 4 + (direct_ != nullptr ? 0 : 8)) + num_index_bytes_; }

    // Copy-on-write snapshot. next_in_snapshot returns one id and row per call, and null at the end. A writer calls
    // save_for_snapshot before it changes a row; that is thread-safe for different rows. A snapshot visits rows by
    // place: the row's number, or with a direct index its id + 1.
    void begin_copy();
    std::pair<int64_t, const float*> next_in_snapshot();
    void save_for_snapshot(uint32_t place) {
        if (is_unread(place)) save_row(place);
    }

    const int64_t width;

private:
    struct Part {
        Slots slots;
        std::shared_ptr<void> memory;
        int64_t num_taken;
    };

    struct Snapshot {
        Slabs old;  // ids and previous contents of the rows changed since the snapshot began
        Block<uint32_t> number_of;  // index in old, by place - 1; 0: unchanged; WAS_FREE: the place was free
        uint32_t num_read, num_places;
        std::atomic<uint32_t> num_old{0};
    };

    static constexpr uint32_t WAS_FREE = UINT32_MAX;

    template <typename Use>
    void for_direct_rows(const int64_t* ids, int64_t begin, int64_t end, int64_t num_floats, const Use& use) const {
        const uint32_t* const numbers = direct_.get();
        for (int64_t i = begin - AHEAD; i < end; ++i) {
            const int64_t near = i + AHEAD / 2, far = i + AHEAD;
            if (far < end) __builtin_prefetch(numbers + ids[far]);
            if (near >= begin && near < end && numbers[ids[near]] > 0) prefetch(row_of(numbers[ids[near]]), num_floats);
            if (i < begin) continue;
            const uint32_t number = numbers[ids[i]];
            use(i, number > 0 ? row_of(number) : nullptr, static_cast<uint32_t>(ids[i] + 1));
        }
    }

    int64_t& id_of(uint32_t number) const { return *reinterpret_cast<int64_t*>(ids_.at(int64_t{number} - 1)); }
    bool is_unread(uint32_t place) const {
        return snapshot_ != nullptr && place > snapshot_->num_read && place <= snapshot_->num_places;
    }
    bool gains_by_direct_index(int64_t max_rows) const;
    void index_directly();
    void grow_parts(const std::vector<int64_t>& num_new);
    Slot* find(int64_t id) const;
    uint32_t take_number();
    void free_number(uint32_t number, uint32_t place);
    std::pair<int64_t, const float*> at_place(uint32_t place) const;
    void save_row(uint32_t place);
    void count_index(int64_t num_bytes);

    const uint64_t num_ids_;
    const bool is_exact_;
    Slabs rows_, ids_;
    SharedPages pages_;
    std::vector<Part> parts_;
    std::shared_ptr<uint32_t[]> direct_;  // once it exists, ids_ and parts_ are empty
    std::unique_ptr<Snapshot> snapshot_;
    std::vector<uint32_t> free_;  // free row numbers; entries from num_free_ on are in use again
    std::atomic<int64_t> num_used_{0}, num_free_{0};  // concurrent adds may take num_free_ below 0
    int64_t num_index_bytes_ = 0;
};

}  // namespace hpcps
