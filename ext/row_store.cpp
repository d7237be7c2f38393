#include "row_store.h"

#include <algorithm>
#include <cstring>
#include <new>
#include <numeric>
#include <stdexcept>
#include <string>

namespace hpcps {
namespace {

constexpr uint64_t IDS_PER_ROW = 6;    // at which both kinds of index take the same memory
constexpr uint64_t FEW_IDS = 1 << 19;  // their direct index takes at most 2 MiB

}  // namespace

RowStore::RowStore(uint64_t num_ids, int64_t width, const std::shared_ptr<RowMemory>& memory)
    : width(width),
      num_ids_(num_ids),
      is_exact_(num_ids <= uint64_t{1} << 40),
      rows_(width, memory),
      ids_(2, memory),
      parts_(NUM_PARTS) {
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
    rows_.reserve(max_rows);
    if (snapshot_ != nullptr) snapshot_->old.reserve(max_rows - num_used_ + snapshot_->num_old);
    if (direct_ != nullptr) return;
    if (gains_by_direct_index(max_rows)) return index_directly();
    ids_.reserve(max_rows);
    grow_parts(num_new);
}

bool RowStore::gains_by_direct_index(int64_t max_rows) const {
    const bool is_possible = rows_.memory == nullptr && snapshot_ == nullptr && num_ids_ < UINT32_MAX;
    return is_possible && num_ids_ <= std::max(FEW_IDS, IDS_PER_ROW * static_cast<uint64_t>(max_rows));
}

void RowStore::index_directly() {
    const int64_t num_bytes = static_cast<int64_t>(num_ids_ * sizeof(uint32_t));
    direct_ = std::static_pointer_cast<uint32_t[]>(pages_.take(num_bytes, false));
    for (uint32_t number = 1; number <= num_used_; ++number)
        if (id_of(number) >= 0) direct_[id_of(number)] = number;
    ids_.clear();
    parts_.clear();
    count_index(num_bytes - num_index_bytes_);
}

void RowStore::grow_parts(const std::vector<int64_t>& num_new) {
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

uint32_t RowStore::take_number() {
    const int64_t free = num_free_ > 0 ? --num_free_ : -1;
    return free >= 0 ? free_[static_cast<size_t>(free)] : static_cast<uint32_t>(++num_used_);
}

void RowStore::free_number(uint32_t number, uint32_t place) {
    if (snapshot_ != nullptr) snapshot_->old.reserve(int64_t{snapshot_->num_old} + 1);
    free_.resize(static_cast<size_t>(std::max<int64_t>(num_free_, 0)));
    free_.push_back(number);
    num_free_ = static_cast<int64_t>(free_.size());
    save_for_snapshot(place);
}

float* RowStore::add(int64_t id) {
    if (direct_ != nullptr) {
        if (direct_[id] == 0) {
            save_for_snapshot(static_cast<uint32_t>(id + 1));
            direct_[id] = take_number();
        }
        return row_of(direct_[id]);
    }
    Slot* const slot = find(id);
    if (slot->number == 0) {
        *slot = {slot_key_of(id), take_number()};
        ++parts_[part_of(id)].num_taken;
        id_of(slot->number) = id;
    }
    return row_of(slot->number);
}

// Backward-shift deletion: later entries move up unless that would put them before their home slot.
void RowStore::remove(int64_t id) {
    if (direct_ != nullptr) {
        if (direct_[id] != 0) free_number(direct_[id], static_cast<uint32_t>(id + 1));
        direct_[id] = 0;
        return;
    }
    Part& part = parts_[part_of(id)];
    const Slots& slots = part.slots;
    Slot* hole = find(id);
    const uint32_t number = hole->number;
    if (number == 0) return;
    free_number(number, number);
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
    if (direct_ != nullptr) return ids_of(0, NUM_PARTS);
    std::vector<int64_t> found;
    for (uint32_t number = 1; number <= num_used_; ++number)
        if (id_of(number) >= 0) found.push_back(id_of(number));
    return found;
}

std::vector<int64_t> RowStore::ids_of(size_t first_part, size_t num_parts) const {
    std::vector<int64_t> found;
    if (direct_ != nullptr) {
        for (uint32_t id = 0; id < num_ids_; ++id)
            if (part_of(id) - first_part < num_parts && direct_[id] != 0) found.push_back(id);
        return found;
    }
    for (size_t part = first_part; part < first_part + num_parts; ++part) {
        const Slots& slots = parts_[part].slots;
        for (const Slot* slot = slots.first; slot < slots.first + slots.capacity; ++slot)
            if (slot->number != 0) found.push_back(id_of(slot->number));
    }
    return found;
}

void RowStore::begin_copy() {
    const uint32_t num_places = direct_ != nullptr ? static_cast<uint32_t>(num_ids_) : static_cast<uint32_t>(num_used_);
    Block<uint32_t> number_of(static_cast<uint32_t*>(std::calloc(size_t{num_places} + 1, sizeof(uint32_t))));
    if (number_of == nullptr) throw std::bad_alloc();
    if (direct_ == nullptr)
        for (int64_t i = 0; i < num_free_; ++i) number_of[free_[static_cast<size_t>(i)] - 1] = WAS_FREE;
    snapshot_.reset(new Snapshot{{width + 2, rows_.memory}, std::move(number_of), 0, num_places});
}

// The id and the row at a place; null if a direct index has no row there.
std::pair<int64_t, const float*> RowStore::at_place(uint32_t place) const {
    if (direct_ == nullptr) return {id_of(place), row_of(place)};
    const uint32_t number = direct_[place - 1];
    return {place - 1, number > 0 ? row_of(number) : nullptr};
}

void RowStore::save_row(uint32_t place) {
    uint32_t& old = snapshot_->number_of[place - 1];
    if (old != 0) return;
    const auto [id, row] = at_place(place);
    old = row != nullptr ? ++snapshot_->num_old : WAS_FREE;
    if (row == nullptr) return;
    float* const kept = snapshot_->old.at(int64_t{old} - 1);
    std::memcpy(kept, &id, sizeof id);
    std::copy_n(row, width, kept + 2);
}

std::pair<int64_t, const float*> RowStore::next_in_snapshot() {
    while (snapshot_ != nullptr && snapshot_->num_read < snapshot_->num_places) {
        const uint32_t place = ++snapshot_->num_read, old = snapshot_->number_of[place - 1];
        if (direct_ != nullptr && place + AHEAD < snapshot_->num_places && direct_[place + AHEAD] > 0)
            prefetch(row_of(direct_[place + AHEAD]), width);
        if (old == WAS_FREE) continue;
        if (old == 0) {
            const auto found = at_place(place);
            if (found.second == nullptr) continue;
            return found;
        }
        const float* const kept = snapshot_->old.at(int64_t{old} - 1);
        int64_t id;
        std::memcpy(&id, kept, sizeof(int64_t));
        return {id, kept + 2};
    }
    snapshot_.reset();
    return {-1, nullptr};
}

}  // namespace hpcps
