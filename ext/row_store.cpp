#include "row_store.h"

#include <algorithm>
#include <cstring>
#include <new>
#include <numeric>
#include <stdexcept>
#include <string>

namespace hpcps {

RowStore::RowStore(uint64_t num_ids, int64_t width, const std::shared_ptr<RowMemory>& memory)
    : width(width), is_exact_(num_ids <= uint64_t{1} << 40), rows_(width, memory), ids_(2, memory), parts_(NUM_PARTS) {
    static Slot none{0, 0};
    for (Part& part : parts_) part.slots = {&none, 1};
}

RowStore::~RowStore() { count_index(-num_index_bytes_); }

void RowStore::count_index(int64_t num_bytes) {
    num_index_bytes_ += num_bytes;
    if (rows_.memory != nullptr) rows_.memory->count(num_bytes);
}

void RowStore::reserve(const std::vector<int64_t>& num_new) {
    const int64_t max_rows = std::accumulate(num_new.begin(), num_new.end(), num_used_.load());
    if (max_rows > UINT32_MAX)
        throw std::length_error("cannot store rows: got up to " + std::to_string(max_rows) + ", need at most " +
                                std::to_string(UINT32_MAX) + "; use more servers");
    rows_.reserve(max_rows), ids_.reserve(max_rows);
    if (snapshot_ != nullptr) snapshot_->old.reserve(max_rows - num_used_ + snapshot_->num_old);
    for (size_t index = 0; index < NUM_PARTS; ++index) {
        Part& part = parts_[index];
        const uint64_t need = static_cast<uint64_t>(part.num_taken + num_new[index]), before = part.slots.capacity;
        if (num_new[index] == 0 || need * 3 < before * 2) continue;
        uint64_t capacity = part.memory ? before : 16 + index / 16;
        while (need * 3 >= capacity * 2) capacity *= 2;
        const bool shares = rows_.memory == nullptr;  // shared pages cannot be counted against a bound
        const std::shared_ptr<void> memory = pages_.take(static_cast<int64_t>(capacity * sizeof(Slot)), shares);
        const Slots larger{static_cast<Slot*>(memory.get()), capacity};
        for (const Slot* slot = part.slots.first; slot < part.slots.first + before; ++slot)
            if (slot->number != 0) *larger.find(slot->key, [](uint32_t) { return false; }) = *slot;
        count_index(static_cast<int64_t>((capacity - (part.memory ? before : 0)) * sizeof(Slot)));
        part.slots = larger, part.memory = memory;
    }
}

Slot* RowStore::find(int64_t id) const {
    return parts_[part_of(id)].slots.find(slot_key_of(id),
                                          [&](uint32_t number) { return is_exact_ || id_of(number) == id; });
}

float* RowStore::add(int64_t id) {
    Slot* const slot = find(id);
    if (slot->number == 0) {
        const int64_t free = num_free_ > 0 ? --num_free_ : -1;
        *slot = {slot_key_of(id), free >= 0 ? free_[static_cast<size_t>(free)] : static_cast<uint32_t>(++num_used_)};
        ++parts_[part_of(id)].num_taken;
        id_of(slot->number) = id;
    }
    return row_of(slot->number);
}

// Backward-shift deletion: later entries move up unless that would put them before their home slot.
void RowStore::remove(int64_t id) {
    Part& part = parts_[part_of(id)];
    const Slots& slots = part.slots;
    Slot* hole = find(id);
    const uint32_t number = hole->number;
    if (number == 0) return;
    free_.resize(static_cast<size_t>(std::max<int64_t>(num_free_, 0)));
    free_.push_back(number);
    num_free_ = static_cast<int64_t>(free_.size());
    if (snapshot_ != nullptr) snapshot_->old.reserve(int64_t{snapshot_->num_old} + 1);
    save_for_snapshot(number);
    id_of(number) = -1;
    --part.num_taken;
    for (Slot* slot = hole;;) {
        if (++slot == slots.first + slots.capacity) slot = slots.first;
        if (slot->number == 0) break;
        const Slot* const home = slots.home(slot->key);
        const bool stays = hole < slot ? hole < home && home <= slot : hole < home || home <= slot;
        if (!stays) *hole = *slot, hole = slot;
    }
    *hole = {0, 0};
}

std::vector<int64_t> RowStore::ids() const {
    std::vector<int64_t> found;
    for (uint32_t number = 1; number <= num_used_; ++number)
        if (id_of(number) >= 0) found.push_back(id_of(number));
    return found;
}

std::vector<int64_t> RowStore::ids_of(size_t part) const {
    std::vector<int64_t> found;
    const Slots& slots = parts_[part].slots;
    for (const Slot* slot = slots.first; slot < slots.first + slots.capacity; ++slot)
        if (slot->number != 0) found.push_back(id_of(slot->number));
    return found;
}

void RowStore::begin_copy() {
    const size_t num_used = static_cast<size_t>(num_used_);
    Block<uint32_t> number_of(static_cast<uint32_t*>(std::calloc(num_used + 1, sizeof(uint32_t))));
    if (number_of == nullptr) throw std::bad_alloc();
    for (int64_t i = 0; i < num_free_; ++i) number_of[free_[static_cast<size_t>(i)] - 1] = WAS_FREE;
    snapshot_.reset(new Snapshot{{width + 2, rows_.memory}, std::move(number_of), 0, static_cast<uint32_t>(num_used)});
}

void RowStore::save_row(uint32_t number) {
    uint32_t& old = snapshot_->number_of[number - 1];
    if (old != 0) return;
    old = ++snapshot_->num_old;
    float* const kept = snapshot_->old.at(int64_t{old} - 1);
    std::memcpy(kept, &id_of(number), sizeof(int64_t));
    std::copy_n(row_of(number), width, kept + 2);
}

std::pair<int64_t, const float*> RowStore::next_in_snapshot() {
    while (snapshot_ != nullptr && snapshot_->num_read < snapshot_->num_used) {
        const uint32_t number = ++snapshot_->num_read, old = snapshot_->number_of[number - 1];
        if (old == WAS_FREE) continue;
        if (old == 0) return {id_of(number), row_of(number)};
        const float* const kept = snapshot_->old.at(int64_t{old} - 1);
        int64_t id;
        std::memcpy(&id, kept, sizeof(int64_t));
        return {id, kept + 2};
    }
    snapshot_.reset();
    return {-1, nullptr};
}

}  // namespace hpcps
