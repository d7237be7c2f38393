// Rows by their ids: an index, and the rows themselves, which never move. Threads may share it only where it says so.
//
//   key of an id      40 bits: 8 choose a part of the index, 32 stand there beside the number of the row. No two ids
//                     below 2^40 share one; where there are others, the id that stands beside each row decides
//   parts             grow one by one, each at another size, so that no step waits for a whole index
//   rows              in slabs, with numbers from 1
#pragma once
#include <algorithm>
#include <atomic>
#include <cstdint>
#include <cstdlib>
#include <memory>
#include <utility>
#include <vector>

#include "pool.h"
#include "row_memory.h"

namespace hpcps {

constexpr int64_t NUM_PARTS = 256;
constexpr int64_t AHEAD = 32;  // ids, a power of two: how early memory is asked for what is needed next

inline uint64_t key_of(int64_t id) {
    constexpr uint64_t SPREAD = 0x9e3779b97f4a7c15, MASK = (uint64_t{1} << 40) - 1;  // odd: so it can be undone
    const uint64_t all = static_cast<uint64_t>(id), key = (all ^ all >> 40 << 13) * SPREAD & MASK;
    return (key ^ key >> 20) * SPREAD & MASK;
}

inline size_t part_of(int64_t id) { return key_of(id) >> 32; }
inline uint32_t slot_key_of(int64_t id) { return static_cast<uint32_t>(key_of(id)); }

inline void prefetch(const void* memory, int64_t num_floats) {
    for (int64_t at = 0; at < num_floats; at += 16) __builtin_prefetch(static_cast<const float*>(memory) + at);
}

struct Free {
    void operator()(void* memory) const { std::free(memory); }
};
template <typename Element>
using Block = std::unique_ptr<Element[], Free>;

struct Slot {
    uint32_t key, number;  // number 0: empty
};

// Open addressing in the order of the keys. There is always an empty slot.
struct Slots {
    Slot* first;
    uint64_t capacity;

    Slot* home(uint32_t key) const { return first + (key * capacity >> 32); }
    template <typename Fits>
    Slot* find(uint32_t key, const Fits& fits) const {  // the key's, if its number fits, or the empty one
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

    // Calls use(position, row, its number) for every id, with null and 0 where it is not stored. Before that, the slot
    // of the id was asked of memory, and then, AHEAD ids later, the first num_floats of the row.
    template <typename Use>
    void for_rows(int64_t num_threads, const int64_t* ids, int64_t num_ids, int64_t num_floats, const Use& use) const {
        for_parts(num_threads, num_ids, [&](int64_t, int64_t begin, int64_t end) {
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
        });
    }

    void make_room(const std::vector<int64_t>& num_new);  // for so many more in each part; throws before any effect
    float* add(int64_t id);  // or the row that it has; there is room. Threads may do so for different parts
    void remove(int64_t id);  // if it is stored; its row will be another's
    std::vector<int64_t> ids() const;
    std::vector<int64_t> ids_of(size_t part) const;

    float* row_of(uint32_t number) const { return rows_.at(int64_t{number} - 1); }
    int64_t& id_of(uint32_t number) const { return *reinterpret_cast<int64_t*>(ids_.at(int64_t{number} - 1)); }

    int64_t num_rows() const { return num_used_ - std::max<int64_t>(num_free_, 0); }
    int64_t num_bytes() const { return num_rows() * (width * 4 + 8) + num_index_bytes_; }

    // A copy of all rows as they are now, one after the other: id and row, null at the end. Whoever changes a row
    // meanwhile has it kept before; threads may do so for different rows.
    void begin_copy();
    std::pair<int64_t, const float*> next_of_copy();
    void keep_old(uint32_t number) {
        if (copy_ != nullptr && number > copy_->num_given && number <= copy_->num_used) keep(number);
    }

    const int64_t width;

private:
    struct Part {
        Slots slots;
        std::shared_ptr<void> memory;
        int64_t num_taken;
    };

    struct Copy {
        Slabs old;                  // ids and rows that have changed since, as they were
        Block<uint32_t> number_of;  // in old, by number - 1; 0: it did not change; NOTHING: no row had it
        uint32_t num_given, num_used;
        std::atomic<uint32_t> num_old{0};
    };

    static constexpr uint32_t NOTHING = UINT32_MAX;

    Slot* find(int64_t id) const;
    void keep(uint32_t number);
    void count_index(int64_t num_bytes);

    const bool is_exact_;
    Slabs rows_, ids_;
    SharedPages pages_;
    std::vector<Part> parts_;
    std::unique_ptr<Copy> copy_;
    std::vector<uint32_t> free_;                      // numbers; those from num_free_ on are in use again
    std::atomic<int64_t> num_used_{0}, num_free_{0};  // threads that add at once may bring the second below 0
    int64_t num_index_bytes_ = 0;
};

}  // namespace hpcps
