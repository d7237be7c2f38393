// A mock device for torch, so that device code runs and fails honestly on machines without a GPU.
//
// It fills torch's PrivateUse1 slot with three devices of 1 GiB. Each stream is a thread that waits STANDIN_DELAY_US
// before every task: whoever reads too early reads what was there before. Device memory is mapped twice, and the address
// that torch shows cannot be touched by the host. Copies follow CUDA's rules: those between a device and pinned memory
// return at once, all others with the host wait. What crosses, and who waits, is counted.
//
// Two modes make tests independent of the host's speed. With `set_lazy`, a stream runs a task only when somebody waits
// for it or polls it, so a missing wait always shows. With `set_simulated`, events give simulated time: it passes on a
// stream by `work`, and on a device's host by `host_time` and by waits for that device.
//
// Operators run on the CPU by torch's own fall-back, which copies to it and back; these copies are not counted.
#include <ATen/ATen.h>
#include <ATen/EmptyTensor.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/native/Resize.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/resize_native.h>
#include <ATen/ops/set_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <sys/mman.h>
#include <torch/library.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <functional>
#include <map>
#include <mutex>
#include <thread>

namespace {

constexpr auto kType = c10::DeviceType::PrivateUse1;
constexpr int kNumDevices = 3;
constexpr int64_t kDeviceBytes = int64_t{1} << 30;
constexpr size_t kPage = 4096;

thread_local c10::DeviceIndex current_device = 0;
thread_local int64_t current_streams[kNumDevices] = {};
thread_local bool counts = true;  // false inside of torch's fall-back

std::atomic<int64_t> bytes_in{0}, bytes_out{0}, num_waits{0};
std::atomic<bool> lazy{false}, simulated{false};
std::atomic<double> host_s[kNumDevices] = {};  // simulated time of the rank that uses each device

void raise_to(std::atomic<double>& time_s, double least_s) {
  for (double now_s = time_s; now_s < least_s && !time_s.compare_exchange_weak(now_s, least_s);) continue;
}

size_t whole_pages(size_t bytes) { return std::max(kPage, (bytes + kPage - 1) / kPage * kPage); }

// ---- memory ------------------------------------------------------------------------------------------------------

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

// ---- streams -----------------------------------------------------------------------------------------------------

class Queue {
 public:
  explicit Queue(int device) : device(device) { std::thread([this] { run(); }).detach(); }

  const int device;
  std::atomic<double> end_s{0};  // simulated time at which all that is queued is done

  int64_t add(std::function<void()> task, bool late = true) {
    std::lock_guard<std::mutex> hold(lock_);
    tasks_.emplace_back(std::move(task), late);
    raise_to(end_s, host_s[device]);
    changed_.notify_all();
    return ++num_added_;
  }
  void wait(int64_t number) {
    std::unique_lock<std::mutex> hold(lock_);
    want(number);
    changed_.wait(hold, [&] { return num_done_ >= number; });
  }
  void host_wait(int64_t number) {
    raise_to(host_s[device], end_s);
    wait(number);
  }
  void wait_all() { host_wait(num_added()); }
  bool is_done(int64_t number) {
    std::lock_guard<std::mutex> hold(lock_);
    want(number);
    return num_done_ >= number;
  }
  int64_t num_added() {
    std::lock_guard<std::mutex> hold(lock_);
    return num_added_;
  }

 private:
  void want(int64_t number) {
    if (number <= num_wanted_) return;
    num_wanted_ = number;
    changed_.notify_all();
  }
  void run() {
    const char* text = getenv("STANDIN_DELAY_US");
    std::chrono::microseconds delay(text ? atoi(text) : 0);
    for (;;) {
      std::pair<std::function<void()>, bool> task;
      {
        std::unique_lock<std::mutex> hold(lock_);
        changed_.wait(hold, [&] { return !tasks_.empty() && (!lazy || num_done_ < num_wanted_); });
        task = std::move(tasks_.front());
        tasks_.pop_front();
      }
      if (task.second) std::this_thread::sleep_for(delay);
      task.first();
      task.first = nullptr;
      std::lock_guard<std::mutex> hold(lock_);
      ++num_done_;
      changed_.notify_all();
    }
  }

  std::mutex lock_;
  std::condition_variable changed_;
  std::deque<std::pair<std::function<void()>, bool>> tasks_;
  int64_t num_added_ = 0, num_done_ = 0, num_wanted_ = 0;
};

std::mutex queues_lock;
std::deque<Queue>* queues[kNumDevices] = {new std::deque<Queue>, new std::deque<Queue>, new std::deque<Queue>};

Queue& queue_of(int device, int64_t stream) {
  std::lock_guard<std::mutex> hold(queues_lock);
  while (static_cast<int64_t>(queues[device]->size()) <= stream) queues[device]->emplace_back(device);
  return (*queues[device])[stream];
}
Queue& current_queue(int device) { return queue_of(device, current_streams[device]); }
void after_all_queued(int device, int64_t stream, std::function<void()> task) {
  queue_of(device, stream).add(std::move(task), false);
}

struct Mark {
  Queue* queue;
  int64_t number;
  std::shared_ptr<std::chrono::steady_clock::time_point> when;
  double simulated_s;
};

struct Guard final : c10::impl::DeviceGuardImplInterface {
  static c10::DeviceIndex index_of(c10::Device device) { return device.has_index() ? device.index() : current_device; }
  static c10::Stream stream(c10::DeviceIndex device, int64_t id) {
    return c10::Stream(c10::Stream::UNSAFE, c10::Device(kType, device), id);
  }

  c10::DeviceType type() const override { return kType; }
  c10::DeviceIndex deviceCount() const noexcept override { return kNumDevices; }
  c10::Device getDevice() const override { return {kType, current_device}; }
  void setDevice(c10::Device device) const override {
    TORCH_CHECK(device.index() < kNumDevices, "standin: there are ", kNumDevices, " devices");
    uncheckedSetDevice(device);
  }
  void uncheckedSetDevice(c10::Device device) const noexcept override { current_device = index_of(device); }
  c10::Device exchangeDevice(c10::Device device) const override {
    auto before = getDevice();
    setDevice(device);
    return before;
  }

  c10::Stream getStream(c10::Device device) const override {
    return stream(index_of(device), current_streams[index_of(device)]);
  }
  c10::Stream getDefaultStream(c10::Device device) const override { return stream(index_of(device), 0); }
  c10::Stream getNewStream(c10::Device device, int) const override {
    auto index = index_of(device);
    queue_of(index, 0);
    int64_t id;
    {
      std::lock_guard<std::mutex> hold(queues_lock);
      id = queues[index]->size();
    }
    queue_of(index, id);
    return stream(index, id);
  }
  c10::Stream exchangeStream(c10::Stream next) const override {
    auto before = getStream(next.device());
    current_streams[next.device_index()] = next.id();
    return before;
  }
  bool queryStream(const c10::Stream& stream) const override {
    auto& queue = queue_of(stream.device_index(), stream.id());
    return queue.is_done(queue.num_added());
  }
  void synchronizeStream(const c10::Stream& stream) const override {
    ++num_waits;
    queue_of(stream.device_index(), stream.id()).wait_all();
  }
  void synchronizeDevice(c10::DeviceIndex device) const override {
    ++num_waits;
    size_t count;
    {
      std::lock_guard<std::mutex> hold(queues_lock);
      count = queues[device]->size();
    }
    for (size_t id = 0; id < count; ++id) queue_of(device, id).wait_all();
  }

  void record(void** event, const c10::Stream& stream, c10::DeviceIndex, c10::EventFlag) const override {
    auto& queue = queue_of(stream.device_index(), stream.id());
    auto when = std::make_shared<std::chrono::steady_clock::time_point>();
    auto number = queue.add([when] { *when = std::chrono::steady_clock::now(); });
    delete static_cast<Mark*>(*event);
    *event = new Mark{&queue, number, when, queue.end_s};
  }
  void block(void* event, const c10::Stream& stream) const override {
    if (event == nullptr) return;
    Mark mark = *static_cast<Mark*>(event);
    auto& queue = queue_of(stream.device_index(), stream.id());
    if (&queue != mark.queue) queue.add([mark] { mark.queue->wait(mark.number); });
    raise_to(queue.end_s, mark.simulated_s);
  }
  bool queryEvent(void* event) const override {
    auto* mark = static_cast<Mark*>(event);
    return mark == nullptr || mark->queue->is_done(mark->number);
  }
  void synchronizeEvent(void* event) const override {
    ++num_waits;
    auto* mark = static_cast<Mark*>(event);
    if (mark == nullptr) return;
    raise_to(host_s[mark->queue->device], mark->simulated_s);
    mark->queue->wait(mark->number);
  }
  void destroyEvent(void* event, c10::DeviceIndex) const noexcept override { delete static_cast<Mark*>(event); }
  double elapsedTime(void* from, void* to, c10::DeviceIndex) const override {
    auto *first = static_cast<Mark*>(from), *last = static_cast<Mark*>(to);
    raise_to(host_s[last->queue->device], last->simulated_s);  // only an event in the past has a time
    std::chrono::duration<double, std::milli> time = *last->when - *first->when;
    return simulated ? 1e3 * (last->simulated_s - first->simulated_s) : time.count();
  }
};

C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  c10::DeviceIndex deviceCount() const override { return kNumDevices; }
  c10::DeviceIndex getCurrentDevice() const override { return current_device; }
  void setCurrentDevice(c10::DeviceIndex device) const override { current_device = device; }
  c10::DeviceIndex exchangeDevice(c10::DeviceIndex device) const override {
    return std::exchange(current_device, device);
  }
  c10::DeviceIndex maybeExchangeDevice(c10::DeviceIndex device) const override { return exchangeDevice(device); }
  bool isPinnedPtr(const void* address) const override { return pinned.holds(address); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned; }
  void resizePrivateUse1Bytes(const c10::Storage& storage, size_t bytes) const override {
    c10::DeviceGuard guard(storage.device());
    auto larger = memory.allocate(bytes);
    if (auto kept = std::min(bytes, storage.nbytes()))  // after the queued writes, and before the release
      current_queue(current_device).add([kept, to = larger.get(), from = storage.data()] {
        memory.copy_data(to, from, kept);
      });
    storage.set_data_ptr_noswap(std::move(larger));
    storage.set_nbytes(bytes);
  }
};

// ---- operators ---------------------------------------------------------------------------------------------------

using MaybeType = std::optional<c10::ScalarType>;
using MaybeLayout = std::optional<c10::Layout>;
using MaybeDevice = std::optional<c10::Device>;
const c10::DispatchKeySet kKeys(c10::DispatchKey::PrivateUse1);

at::Tensor empty(c10::IntArrayRef sizes, MaybeType type, MaybeLayout, MaybeDevice device, std::optional<bool>,
                 std::optional<c10::MemoryFormat> format) {
  c10::DeviceGuard guard(c10::device_or_default(device));
  return at::detail::empty_generic(sizes, &memory, kKeys, c10::dtype_or_default(type), format);
}

at::Tensor empty_strided(c10::IntArrayRef sizes, c10::IntArrayRef strides, MaybeType type, MaybeLayout,
                         MaybeDevice device, std::optional<bool>) {
  c10::DeviceGuard guard(c10::device_or_default(device));
  return at::detail::empty_strided_generic(sizes, strides, &memory, kKeys, c10::dtype_or_default(type));
}

// A tensor of the host in the same memory.
at::Tensor on_host(const at::Tensor& tensor) {
  if (tensor.is_cpu()) return tensor;
  void* start = tensor.numel() ? memory.usable(tensor.data_ptr()) : nullptr;
  return at::from_blob(start, tensor.sizes(), tensor.strides(), tensor.options().device(at::kCPU));
}

at::Tensor copy_from(const at::Tensor& from, const at::Tensor& to, bool non_blocking) {
  bool crosses = from.is_cpu() || to.is_cpu();
  bool waits = crosses && !(non_blocking && pinned.holds((from.is_cpu() ? from : to).data_ptr()));
  if (!counts && from.is_cpu()) waits = false;  // the result of an operator, which comes as late as all else
  auto device = from.is_cpu() ? to.device() : from.device();
  auto& queue = current_queue(device.index());
  // the memory as it is now: `tensor.data = other` may follow before the task is carried out
  auto number = queue.add([source = from.detach(), target = to.detach()] {
    at::AutoDispatchBelowADInplaceOrView below;
    at::NoGradGuard no_grad;
    on_host(target).copy_(on_host(source));
  });
  if (crosses && counts) {
    (from.is_cpu() ? bytes_in : bytes_out) += from.nbytes();
    num_waits += waits;
  }
  if (waits && counts) queue.host_wait(number);
  else if (waits) queue.wait(number);  // a real operator does not block the host, so no simulated time passes
  return to;
}

at::Tensor copy_from_and_resize(const at::Tensor& from, const at::Tensor& to) {
  to.resize_(from.sizes());
  return copy_from(from, to, false);
}

const at::Tensor& resize(const at::Tensor& tensor, c10::IntArrayRef sizes, std::optional<at::MemoryFormat> format) {
  c10::DeviceGuard guard(tensor.device());
  // the CPU's function would copy the old values on the host
  auto bytes = at::detail::computeStorageNbytesContiguous(sizes, tensor.itemsize(), tensor.storage_offset());
  if (bytes > tensor.storage().nbytes()) Hooks().resizePrivateUse1Bytes(tensor.storage(), bytes);
  return at::native::resize_(tensor, sizes, format);
}

at::Tensor as_strided(const at::Tensor& tensor, c10::IntArrayRef sizes, c10::IntArrayRef strides,
                      std::optional<int64_t> offset) {
  return at::native::as_strided_tensorimpl(tensor, sizes, strides, offset);
}

at::Tensor& set_storage(at::Tensor& tensor, at::Storage storage, int64_t offset, c10::IntArrayRef sizes,
                        c10::IntArrayRef strides) {
  return at::native::set_storage_cpu_(tensor, std::move(storage), offset, sizes, strides);
}

at::Scalar item(const at::Tensor& tensor) { return tensor.cpu().item(); }

struct Uncounted {
  bool before = std::exchange(counts, false);
  ~Uncounted() { counts = before; }
};

void by_processor(const c10::OperatorHandle& operation, torch::jit::Stack* stack) {
  Uncounted here;
  at::native::cpu_fallback(operation, stack);
}

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
  library.impl("empty.memory_format", &empty);
  library.impl("empty_strided", &empty_strided);
  library.impl("_copy_from", &copy_from);
  library.impl("_copy_from_and_resize", &copy_from_and_resize);
  library.impl("_local_scalar_dense", &item);
  library.impl("as_strided", &as_strided);
  library.impl("view", &at::native::view);
  library.impl("_reshape_alias", &at::native::_reshape_alias);
  library.impl("resize_", &resize);
  library.impl("set_.source_Storage_storage_offset", &set_storage);
}

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) {
  library.fallback(torch::CppFunction::makeFromBoxedFunction<&by_processor>());
}

TORCH_LIBRARY(standin, library) {
  library.def("bytes_in() -> int", [] { return bytes_in.load(); });
  library.def("bytes_out() -> int", [] { return bytes_out.load(); });
  library.def("num_waits() -> int", [] { return num_waits.load(); });
  // Kernels of the project: a function of the host, called as late as all else on the current stream.
  library.def("call(int function, int number) -> ()", [](int64_t function, int64_t number) {
    current_queue(current_device).add([=] { reinterpret_cast<void (*)(int64_t)>(function)(number); });
  });
  // The current stream is busy for so long, in simulated time.
  library.def("work(float seconds) -> ()", [](double seconds) {
    auto& queue = current_queue(current_device);
    queue.add([] {});
    queue.end_s += seconds;
  });
  // Advances the simulated time of the current device's host, and returns it.
  library.def("host_time(float seconds) -> float", [](double seconds) { return host_s[current_device] += seconds; });
  library.def("set_simulated(bool on) -> ()", [](bool on) { simulated = on; });
  library.def("set_lazy(bool on) -> ()", [](bool on) { lazy = on; });
  library.def("usable(int address) -> int", [](int64_t address) {
    return reinterpret_cast<int64_t>(memory.usable(reinterpret_cast<void*>(address)));
  });
  library.def("pin(int start, int num_bytes) -> ()", [](int64_t start, int64_t num_bytes) {
    pinned.enter(reinterpret_cast<void*>(start), num_bytes);
  });
}

struct Start {
  Start() {
    c10::SetAllocator(kType, &memory);
    at::RegisterPrivateUse1HooksInterface(new Hooks);
  }
} start;

}  // namespace

#include "process_group.h"
