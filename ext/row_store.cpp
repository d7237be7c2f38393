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

void RowStore::make_room(const std::vector<int64_t>& num_new) {
    const int64_t most = std::accumulate(num_new.begin(), num_new.end(), num_used_.load());
    if (most > UINT32_MAX)
        throw std::length_error("cannot store rows: there may be " + std::to_string(most) + ", need at most " +
                                std::to_string(UINT32_MAX) + "; use more servers");
    rows_.make_room(most), ids_.make_room(most);
    if (copy_ != nullptr) copy_->old.make_room(most - num_used_ + copy_->num_old);
    for (size_t index = 0; index < NUM_PARTS; ++index) {
        Part& part = parts_[index];
        const uint64_t need = static_cast<uint64_t>(part.num_taken + num_new[index]), before = part.slots.capacity;
        if (num_new[index] == 0 || need * 3 < before * 2) continue;
        uint64_t capacity = part.memory ? before : 16 + index / 16;
        while (need * 3 >= capacity * 2) capacity *= 2;
        const bool shares = rows_.memory == nullptr;  // a bound could not count what shared pages keep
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

// What follows in the index moves up, unless it would come before its home.
void RowStore::remove(int64_t id) {
    Part& part = parts_[part_of(id)];
    const Slots& slots = part.slots;
    Slot* hole = find(id);
    const uint32_t number = hole->number;
    if (number == 0) return;
    free_.resize(static_cast<size_t>(std::max<int64_t>(num_free_, 0)));
    free_.push_back(number);
    num_free_ = static_cast<int64_t>(free_.size());
    if (copy_ != nullptr) copy_->old.make_room(int64_t{copy_->num_old} + 1);
    keep_old(number);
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
    for (int64_t i = 0; i < num_free_; ++i) number_of[free_[static_cast<size_t>(i)] - 1] = NOTHING;
    copy_.reset(new Copy{{width + 2, rows_.memory}, std::move(number_of), 0, static_cast<uint32_t>(num_used)});
}

void RowStore::keep(uint32_t number) {
    uint32_t& old = copy_->number_of[number - 1];
    if (old != 0) return;
    old = ++copy_->num_old;
    float* const kept = copy_->old.at(int64_t{old} - 1);
    std::memcpy(kept, &id_of(number), sizeof(int64_t));
    std::copy_n(row_of(number), width, kept + 2);
}

std::pair<int64_t, const float*> RowStore::next_of_copy() {
    while (copy_ != nullptr && copy_->num_given < copy_->num_used) {
        const uint32_t number = ++copy_->num_given, old = copy_->number_of[number - 1];
        if (old == NOTHING) continue;
        if (old == 0) return {id_of(number), row_of(number)};
        const float* const kept = copy_->old.at(int64_t{old} - 1);
        int64_t id;
        std::memcpy(&id, kept, sizeof(int64_t));
        return {id, kept + 2};
    }
    copy_.reset();
    return {-1, nullptr};
}

}  // namespace hpcps
