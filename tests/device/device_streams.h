// Streams and events of the mock device, and the interfaces by which torch uses them. Part of accelerator.cpp.
namespace {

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

}  // namespace
