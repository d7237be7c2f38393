// The allocators of the mock device, for device memory and pinned host memory. Part of accelerator.cpp.
namespace {

struct Block {
  char* usable;
  size_t bytes;
  int device;
  int64_t stream;  // work that is queued there may use the memory after it was given back
};
void after_all_queued(int device, int64_t stream, std::function<void()> task);

class Memory final : public c10::DeviceAllocator {
 public:
  // The address where the device's threads find what torch shows as `shown`.
  void* usable(const void* shown) {
    std::lock_guard<std::mutex> hold(lock_);
    auto above = blocks_.upper_bound(static_cast<char*>(const_cast<void*>(shown)));
    TORCH_CHECK(above != blocks_.begin(), "standin: this is no device memory");
    auto& [start, block] = *std::prev(above);
    auto offset = static_cast<const char*>(shown) - start;
    TORCH_CHECK(offset <= static_cast<int64_t>(block.bytes), "standin: this is no device memory");
    return block.usable + offset;
  }

  c10::DataPtr allocate(size_t bytes) override {
    size_t size = whole_pages(bytes);
    int device = current_device;
    {
      std::lock_guard<std::mutex> hold(lock_);
      bool fits = used_[device] + static_cast<int64_t>(size) <= kDeviceBytes;
      num_ooms_[device] += !fits;
      TORCH_CHECK_WITH(OutOfMemoryError, fits, "standin: out of memory");
      used_[device] += size;
      peak_[device] = std::max(peak_[device], used_[device]);
    }
    int file = memfd_create("standin", 0);
    TORCH_CHECK(file >= 0 && ftruncate(file, size) == 0, "standin: the host is out of memory");
    void* usable = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    void* shown = mmap(nullptr, size, PROT_NONE, MAP_SHARED, file, 0);
    close(file);
    TORCH_CHECK(usable != MAP_FAILED && shown != MAP_FAILED, "standin: the host is out of memory");
    std::lock_guard<std::mutex> hold(lock_);
    blocks_[static_cast<char*>(shown)] = {static_cast<char*>(usable), size, device, current_streams[device]};
    return {shown, shown, &Memory::release, c10::Device(kType, device)};
  }

  c10::DeleterFnPtr raw_deleter() const override { return &Memory::release; }
  void copy_data(void* to, const void* from, size_t bytes) const override;
  bool initialized() override { return true; }
  void emptyCache(c10::MempoolId_t) override {}
  void recordStream(const c10::DataPtr&, c10::Stream) override {}
  void resetAccumulatedStats(c10::DeviceIndex) override {}
  void resetPeakStats(c10::DeviceIndex device) override { peak_[device] = used_[device]; }
  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex device) override {
    c10::CachingDeviceAllocator::DeviceStats stats;
    for (auto* each : {&stats.allocated_bytes, &stats.reserved_bytes}) {
      (*each)[0].current = used_[device];
      (*each)[0].peak = peak_[device];
    }
    stats.num_ooms = num_ooms_[device];
    return stats;
  }
  std::pair<size_t, size_t> getMemoryInfo(c10::DeviceIndex device) override {
    return {kDeviceBytes - used_[device], kDeviceBytes};
  }

 private:
  static void release(void* shown);

  std::mutex lock_;
  std::map<char*, Block> blocks_;
  int64_t used_[kNumDevices] = {}, peak_[kNumDevices] = {}, num_ooms_[kNumDevices] = {};
};

// Never destroyed: tensors may outlive the end of main.
Memory& memory = *new Memory;

void Memory::release(void* shown) {
  std::lock_guard<std::mutex> hold(memory.lock_);
  auto found = memory.blocks_.find(static_cast<char*>(shown));
  if (found == memory.blocks_.end()) return;
  Block block = found->second;
  memory.used_[block.device] -= block.bytes;
  after_all_queued(block.device, block.stream, [shown, block] {
    std::lock_guard<std::mutex> hold(memory.lock_);
    munmap(block.usable, block.bytes);
    munmap(shown, block.bytes);
    memory.blocks_.erase(static_cast<char*>(shown));
  });
}

void Memory::copy_data(void* to, const void* from, size_t bytes) const {
  memcpy(memory.usable(to), memory.usable(from), bytes);
}

class Pinned final : public c10::Allocator {
 public:
  bool holds(const void* address) {
    std::lock_guard<std::mutex> hold(lock_);
    auto above = blocks_.upper_bound(static_cast<const char*>(address));
    if (above == blocks_.begin()) return false;
    auto& [start, bytes] = *std::prev(above);
    return static_cast<const char*>(address) < start + bytes;
  }
  // As cudaHostRegister: memory that is there already becomes pinned, or not any more.
  void enter(const void* start, size_t bytes) {
    std::lock_guard<std::mutex> hold(lock_);
    if (bytes) blocks_[static_cast<const char*>(start)] = bytes;
    else blocks_.erase(static_cast<const char*>(start));
  }
  c10::DataPtr allocate(size_t bytes) override {
    void* start = aligned_alloc(kPage, whole_pages(bytes));
    enter(start, std::max<size_t>(bytes, 1));
    return {start, start, &Pinned::release, c10::Device(c10::kCPU)};
  }
  c10::DeleterFnPtr raw_deleter() const override { return &Pinned::release; }
  void copy_data(void* to, const void* from, size_t bytes) const override { memcpy(to, from, bytes); }

 private:
  static void release(void* start);

  std::mutex lock_;
  std::map<const char*, size_t> blocks_;
};

Pinned& pinned = *new Pinned;

void Pinned::release(void* start) {
  pinned.enter(start, 0);
  free(start);
}

}  // namespace
