// Bounded memory for the rows of all tables of a server. It is backed by an unlinked file that is mapped as a whole.
// Pages that were not used recently are evicted and fault back in from the file on the next access. Any thread may
// therefore read or write at any time; calling use() before an access is what enforces the bound.
#pragma once
#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <stdexcept>
#include <string>
#include <vector>

namespace hpcps {

constexpr int64_t SLAB_BYTES = int64_t{1} << 25;  // largest unit in which tables allocate

struct DiskError : std::runtime_error {
    using std::runtime_error::runtime_error;
};

class RowMemory {
public:
    RowMemory(const std::string& directory, int64_t num_bytes);
    ~RowMemory();
    RowMemory(const RowMemory&) = delete;

    void* acquire_slab();  // reserves disk space; throws if the disk is full
    void release_slab(void* slab);

    void use(const void* memory, int64_t num_bytes) {
        const int64_t at = static_cast<const char*>(memory) - first_;
        for (int64_t page = at >> page_bits_; page <= (at + num_bytes - 1) >> page_bits_; ++page)
            if (states_[page].load(std::memory_order_relaxed) != USED) fault_in(page);
    }
    void count(int64_t num_bytes) { num_other_bytes_ += num_bytes; }  // the tables' other memory; negative to release

private:
    enum State : uint8_t { EVICTED, RESIDENT, USED };  // USED: accessed since the clock hand last passed

    void fault_in(int64_t page);
    void advance_clock();
    [[noreturn]] void refuse(int error, const std::string& need) const;

    const std::string directory_;
    const int64_t num_bytes_;
    int file_ = -1;
    int64_t page_bits_ = 12, capacity_ = 0;
    char* first_ = nullptr;
    std::atomic<uint8_t>* states_ = nullptr;  // per page
    std::atomic<int64_t> num_pages_{0}, num_resident_{0}, num_other_bytes_{0};
    std::atomic<uint64_t> hand_{0};
    std::vector<void*> free_slabs_;
    std::mutex mutex_;
};

// Fixed-width rows at stable addresses. Without a RowMemory, all rows stay resident.
class Slabs {
public:
    Slabs(int64_t width, std::shared_ptr<RowMemory> memory);
    ~Slabs() { clear(); }
    Slabs(const Slabs&) = delete;

    void reserve(int64_t num_rows);  // total capacity; throws if allocation fails
    void clear();
    float* at(int64_t place) const {  // for immediate use
        float* const row = slabs_[static_cast<size_t>(place >> bits_)] + (place & ((int64_t{1} << bits_) - 1)) * width;
        if (memory != nullptr) memory->use(row, width * 4);
        return row;
    }

    const int64_t width;
    const std::shared_ptr<RowMemory> memory;

private:
    int64_t bits_ = 0;  // a slab has 2^bits_ rows
    bool is_huge_ = false;  // the rows are many enough for huge pages
    std::vector<float*> slabs_;
};

// Zeroed memory for blocks with similar lifetimes, such as the parts of an index. Each block is too small for its own
// huge page, so blocks share huge pages, which are freed with the last block.
class SharedPages {
public:
    std::shared_ptr<void> take(int64_t num_bytes, bool shares);  // throws if allocation fails

private:
    std::weak_ptr<void> newest_;
    char *next_ = nullptr, *end_ = nullptr;
};

}  // namespace hpcps
