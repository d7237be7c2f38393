// Memory for the rows of all tables of a server, of which only so many bytes are in use at a time. It is a file without
// a name, mapped as a whole: a page that nobody used for a while is given back, and its bytes come from the file when
// they are touched again. So any thread may read and write at any time; saying what it uses keeps the bound.
#pragma once
#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <stdexcept>
#include <string>
#include <vector>

namespace hpcps {

constexpr int64_t SLAB_BYTES = int64_t{1} << 25;  // what tables take memory by, at most

struct DiskError : std::runtime_error {
    using std::runtime_error::runtime_error;
};

class RowMemory {
public:
    RowMemory(const std::string& folder, int64_t num_bytes);
    ~RowMemory();
    RowMemory(const RowMemory&) = delete;

    void* take_slab();  // its place on the disk is reserved; throws where there is none
    void give_slab(void* slab);

    void use(const void* memory, int64_t num_bytes) {
        const int64_t at = static_cast<const char*>(memory) - first_;
        for (int64_t page = at >> page_bits_; page <= (at + num_bytes - 1) >> page_bits_; ++page)
            if (states_[page].load(std::memory_order_relaxed) != USED) bring(page);
    }
    void count(int64_t num_bytes) { num_elsewhere_ += num_bytes; }  // of the same tables, also less than 0

private:
    enum State : uint8_t { AWAY, HERE, USED };  // used since the hand came by

    void bring(int64_t page);
    void move_hand();
    [[noreturn]] void refuse(int error, const std::string& need) const;

    const std::string folder_;
    const int64_t num_bytes_;
    int file_ = -1;
    int64_t page_bits_ = 12, capacity_ = 0;
    char* first_ = nullptr;
    std::atomic<uint8_t>* states_ = nullptr;  // by page
    std::atomic<int64_t> num_pages_{0}, num_here_{0}, num_elsewhere_{0};
    std::atomic<uint64_t> hand_{0};
    std::vector<void*> free_slabs_;
    std::mutex mutex_;
};

// Rows of one width, which never move. Without a RowMemory all of them stay in memory.
class Slabs {
public:
    Slabs(int64_t width, std::shared_ptr<RowMemory> memory);
    ~Slabs();
    Slabs(const Slabs&) = delete;

    void make_room(int64_t num_rows);  // for so many in all; throws where there is none
    float* at(int64_t place) const {   // for use at once
        float* const row = slabs_[static_cast<size_t>(place >> bits_)] + (place & ((int64_t{1} << bits_) - 1)) * width;
        if (memory != nullptr) memory->use(row, width * 4);
        return row;
    }

    const int64_t width;
    const std::shared_ptr<RowMemory> memory;

private:
    int64_t bits_ = 0;  // a slab has 2^bits_ rows
    std::vector<float*> slabs_;
};

// Zeros for blocks that come and go at about the same time, as the parts of an index do. Each is too small for huge
// pages of its own, so they share some, which go with the last of them.
class SharedPages {
public:
    std::shared_ptr<void> take(int64_t num_bytes, bool shares);  // throws where there is no room

private:
    std::weak_ptr<void> newest_;
    char *next_ = nullptr, *end_ = nullptr;
};

}  // namespace hpcps
