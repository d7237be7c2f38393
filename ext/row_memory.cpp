#include "row_memory.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/statfs.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstdlib>
#include <cstring>
#include <new>
#include <utility>

namespace hpcps {
namespace {

constexpr int64_t HUGE_PAGE = int64_t{1} << 21;
constexpr int64_t MAX_MAPPED_BYTES = int64_t{1} << 44;  // of the 2^47 bytes of address space
constexpr int64_t TMPFS = 0x01021994;             // its f_type, see statfs(2)
constexpr int64_t MIN_SHARED_BYTES = 4096;  // keeps a small table's index off huge pages
constexpr int64_t MIN_HUGE_BYTES = HUGE_PAGE / 16;  // keeps its rows off them
constexpr int COLLAPSE = 25;  // MADV_COLLAPSE, which older headers lack and kernels before 6.1 refuse

// With huge pages, a random access costs one cache miss and no additional page-table misses.
void advise_pages(void* memory, size_t num_bytes, bool is_huge) {
    madvise(memory, num_bytes, is_huge ? MADV_HUGEPAGE : MADV_NOHUGEPAGE);
}

void* allocate(int64_t num_bytes, bool is_huge = true) {
    const int64_t unit = num_bytes < HUGE_PAGE ? 64 : HUGE_PAGE;
    const size_t whole = static_cast<size_t>((num_bytes + unit - 1) / unit * unit);
    void* const memory = std::aligned_alloc(static_cast<size_t>(unit), whole);
    if (memory == nullptr) throw std::bad_alloc();
    if (unit == HUGE_PAGE) advise_pages(memory, whole, is_huge);
    return memory;
}

}  // namespace

RowMemory::RowMemory(const std::string& directory, int64_t num_bytes) : directory_(directory), num_bytes_(num_bytes) {
    std::string path = directory + "/hpcps-rows-XXXXXX";
    file_ = mkostemp(path.data(), O_CLOEXEC);
    if (file_ < 0) refuse(errno, "need a directory that this process can write to");
    unlink(path.c_str());
    while (sysconf(_SC_PAGESIZE) >> page_bits_ > 1) ++page_bits_;
    struct statfs disk {};
    fstatfs(file_, &disk);
    const int64_t all = static_cast<int64_t>(disk.f_blocks) * static_cast<int64_t>(disk.f_bsize);
    capacity_ = std::min(all, MAX_MAPPED_BYTES) / SLAB_BYTES * SLAB_BYTES;
    void* const mapped = mmap(nullptr, static_cast<size_t>(capacity_), PROT_READ | PROT_WRITE, MAP_SHARED, file_, 0);
    const int error = disk.f_type == TMPFS ? EMEDIUMTYPE : mapped == MAP_FAILED ? errno : 0;
    if (mapped != MAP_FAILED) first_ = static_cast<char*>(mapped);
    if (error != 0) {
        close(file_);
        if (first_ != nullptr) munmap(first_, static_cast<size_t>(capacity_));
        refuse(error, "need a directory on a disk");
    }
    madvise(first_, static_cast<size_t>(capacity_), MADV_RANDOM);
    // Large, but only the pages that are written take memory.
    states_ = static_cast<std::atomic<uint8_t>*>(std::calloc(static_cast<size_t>(capacity_ >> page_bits_), 1));
}

RowMemory::~RowMemory() {
    munmap(first_, static_cast<size_t>(capacity_));
    close(file_);
    std::free(states_);
}

void* RowMemory::acquire_slab() {
    const std::lock_guard<std::mutex> lock(mutex_);
    if (!free_slabs_.empty()) {
        void* const slab = free_slabs_.back();
        free_slabs_.pop_back();
        return slab;
    }
    const int64_t end = num_pages_ << page_bits_;
    const int error = end == capacity_ ? ENOSPC : posix_fallocate(file_, end, SLAB_BYTES);
    if (error != 0) refuse(error, std::to_string(end >> 20) + " MiB are in use, need 32 more");
    num_pages_ += SLAB_BYTES >> page_bits_;
    return first_ + end;
}

void RowMemory::release_slab(void* slab) {
    const int64_t begin = (static_cast<char*>(slab) - first_) >> page_bits_;
    for (int64_t page = begin; page < begin + (SLAB_BYTES >> page_bits_); ++page)
        num_resident_ -= states_[page].exchange(EVICTED) != EVICTED;
    madvise(slab, SLAB_BYTES, MADV_DONTNEED);
    const std::lock_guard<std::mutex> lock(mutex_);
    free_slabs_.push_back(slab);
}

// Rows always get at least a quarter of the budget, even if the index takes more than the rest. The page is faulted in
// by a write, because a read fault would also map its neighbours, and rows that are looked up are usually updated next.
void RowMemory::fault_in(int64_t page) {
    if (states_[page].exchange(USED) != EVICTED) return;
    ++num_resident_;
    while (num_resident_ << page_bits_ > std::max(num_bytes_ - num_other_bytes_, num_bytes_ / 4)) advance_clock();
    const volatile uint32_t zero = 0;  // volatile, so that the compiler cannot drop the write
    reinterpret_cast<std::atomic<uint32_t>*>(first_ + (page << page_bits_))->fetch_or(zero);
}

// Clock eviction: a page that was used since the last sweep stays for another one.
void RowMemory::advance_clock() {
    const int64_t page = static_cast<int64_t>(hand_++ % static_cast<uint64_t>(num_pages_));
    uint8_t state = states_[page];
    if (state == EVICTED || !states_[page].compare_exchange_strong(state, state - 1) || state == USED) return;
    madvise(first_ + (page << page_bits_), size_t{1} << page_bits_, MADV_DONTNEED);
    --num_resident_;
}

void RowMemory::refuse(int error, const std::string& need) const {
    const std::string got = error == EMEDIUMTYPE ? "it is on a tmpfs" : std::strerror(error);
    throw DiskError("cannot store embedding rows in " + directory_ + ": " + got + ", " + need +
                    "; set tables.dir to another directory");
}

Slabs::Slabs(int64_t width, std::shared_ptr<RowMemory> memory) : width(width), memory(std::move(memory)) {
    while (width * 4 << (bits_ + 1) <= SLAB_BYTES) ++bits_;
}

void Slabs::clear() {
    for (float* const slab : slabs_)
        if (memory != nullptr) memory->release_slab(slab);
        else std::free(slab);
    slabs_.clear();
    is_huge_ = false;
}

void Slabs::reserve(int64_t num_rows) {
    const bool grows_huge = num_rows * width * 4 >= MIN_HUGE_BYTES && !std::exchange(is_huge_, true);
    if (grows_huge && memory == nullptr && !slabs_.empty()) {
        advise_pages(slabs_[0], static_cast<size_t>(width * 4 << bits_), true);
        madvise(slabs_[0], HUGE_PAGE, COLLAPSE);
    }
    while (static_cast<int64_t>(slabs_.size()) << bits_ < num_rows) {
        slabs_.reserve(slabs_.size() + 1);
        void* const slab = memory != nullptr ? memory->acquire_slab() : allocate(width * 4 << bits_, is_huge_);
        slabs_.push_back(static_cast<float*>(slab));
    }
}

std::shared_ptr<void> SharedPages::take(int64_t num_bytes, bool shares) {
    if (!shares || num_bytes < MIN_SHARED_BYTES || num_bytes >= HUGE_PAGE)
        return {std::memset(allocate(num_bytes), 0, static_cast<size_t>(num_bytes)), std::free};
    std::shared_ptr<void> pages = newest_.lock();
    if (!pages || end_ - next_ < num_bytes) {  // mmap, because the heap may already use small pages
        const size_t whole = static_cast<size_t>((8 * num_bytes / HUGE_PAGE + 2) * HUGE_PAGE);
        void* const mapped = mmap(nullptr, whole, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
        if (mapped == MAP_FAILED) throw std::bad_alloc();
        pages.reset(mapped, [whole](void* address) { munmap(address, whole); });
        newest_ = pages;
        advise_pages(mapped, whole, true);
        next_ = static_cast<char*>(mapped) + -reinterpret_cast<uintptr_t>(mapped) % HUGE_PAGE;
        end_ = next_ + whole - HUGE_PAGE;
    }
    return {pages, std::exchange(next_, next_ + num_bytes)};
}

}  // namespace hpcps
