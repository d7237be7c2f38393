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

}  // namespace

#include "device_memory.h"
#include "device_streams.h"

namespace {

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
  // As in CUDA, the addresses are fixed now: a tensor or its storage may get other memory before the task runs.
  auto owners = std::pair(from.detach(), to.detach());
  auto number = queue.add([owners, source = on_host(owners.first), target = on_host(owners.second)] {
    at::AutoDispatchBelowADInplaceOrView below;
    at::NoGradGuard no_grad;
    target.copy_(source);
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
