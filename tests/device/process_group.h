// A backend of torch.distributed for the mock device, with the semantics of ProcessGroupNCCL. Part of accelerator.cpp.
//
// A collective runs on a stream of its own, after what the current stream has queued, and gloo moves its data. The call
// returns at once with a completed future. Waiting for the handle or the future blocks the current stream and not the
// host. A collective that is not `async_op` does so by itself and has no handle. Only a barrier blocks the host.
//
// In simulated time a collective ends when the last rank's stream has reached it. The ranks compare those times during
// the call, which takes real time but no simulated time.
#pragma once

#include <torch/csrc/distributed/c10d/GroupRegistry.hpp>

namespace {

using Tensors = std::vector<at::Tensor>;
using Handle = c10::intrusive_ptr<c10d::Work>;
using Gloo = c10::intrusive_ptr<c10d::Backend>;

class StreamWork final : public c10d::Work {
 public:
  // A future with devices records an event on the current stream when it completes.
  explicit StreamWork(const Tensors& outputs)
      : done_(c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors(), std::vector{outputs[0].device()})) {
    done_->markCompleted(outputs);
  }
  bool wait(std::chrono::milliseconds) override {
    done_->wait();
    return true;
  }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override { return done_; }

 private:
  c10::intrusive_ptr<c10::ivalue::Future> done_;
};

class StreamBackend final : public c10d::Backend {
 public:
  StreamBackend(Gloo data, Gloo times)
      : Backend(data->getRank(), data->getSize()),
        data_(data),
        times_(times),
        stream_(Guard().getNewStream({kType, current_device}, 0)) {}

  const std::string getBackendName() const override { return "standin"; }

  Handle allreduce(Tensors& tensors, const c10d::AllreduceOptions& options) override {
    return enqueue(tensors, options.asyncOp, [=, data = data_](Tensors& own) { return data->allreduce(own, options); });
  }
  Handle broadcast(Tensors& tensors, const c10d::BroadcastOptions& options) override {
    return enqueue(tensors, options.asyncOp, [=, data = data_](Tensors& own) { return data->broadcast(own, options); });
  }
  Handle allgather(std::vector<Tensors>& outputs, Tensors& inputs, const c10d::AllgatherOptions& options) override {
    Tensors tensors = outputs[0];
    tensors.push_back(inputs[0]);
    return enqueue(tensors, options.asyncOp, [data = data_](Tensors& own) {
      std::vector<Tensors> parts{Tensors(own.begin(), own.end() - 1)};
      Tensors input{own.back()};
      return data->allgather(parts, input);
    });
  }
  Handle _allgather_base(at::Tensor& output, at::Tensor& input, const c10d::AllgatherOptions& options) override {
    std::vector<Tensors> parts{output.view(-1).chunk(getSize())};
    Tensors inputs{input.view(-1)};
    return allgather(parts, inputs, options);
  }
  Handle alltoall_base(at::Tensor& output, at::Tensor& input, std::vector<int64_t>& output_sizes,
                       std::vector<int64_t>& input_sizes, const c10d::AllToAllOptions& options) override {
    return enqueue({output, input}, options.asyncOp, [=, data = data_](Tensors& own) mutable {
      return data->alltoall_base(own[0], own[1], output_sizes, input_sizes);
    });
  }
  Handle barrier(const c10d::BarrierOptions&) override {
    Tensors token{at::empty({1}, stream_.device())};
    auto handle = allreduce(token, {});
    stream_.synchronize();
    return handle;
  }

 private:
  Handle enqueue(const Tensors& tensors, bool is_async, std::function<Handle(Tensors&)> collective) {
    auto& queue = queue_of(stream_.device_index(), stream_.id());
    c10::Event ready(kType);
    ready.record(Guard().getStream(stream_.device()));
    ready.block(stream_);
    if (simulated) raise_to(queue.end_s, latest_s(queue.end_s));
    Tensors held;  // without Python objects, whose release would need the GIL
    for (auto& tensor : tensors) held.push_back(tensor.tensor_data());
    queue.add([held, collective] {
      Tensors own;
      for (auto& tensor : held) own.push_back(on_host(tensor));
      collective(own)->wait();
    });
    auto before = Guard().exchangeStream(stream_);
    Handle handle = c10::make_intrusive<StreamWork>(tensors);
    Guard().exchangeStream(before);
    if (is_async) return handle;
    handle->wait();
    return {};
  }

  double latest_s(double own_s) {
    Tensors time{at::from_blob(&own_s, {1}, at::kDouble)};
    c10d::AllreduceOptions options;
    options.reduceOp = c10d::ReduceOp::MAX;
    times_->allreduce(time, options)->wait();
    return own_s;
  }

  Gloo data_, times_;
  c10::Stream stream_;
};

// Gives a process group this backend. The other two are gloo groups of the same ranks, which nobody else uses.
void add_backend(std::string name, std::string data, std::string times) {
  auto gloo = [](const std::string& each) { return c10d::resolve_process_group(each)->getBackend(at::kCPU); };
  auto group = c10d::resolve_process_group(name);
  group->setBackend(kType, c10d::ProcessGroup::CUSTOM, c10::make_intrusive<StreamBackend>(gloo(data), gloo(times)));
  group->setDefaultBackend(c10d::ProcessGroup::CUSTOM);
}

TORCH_LIBRARY_FRAGMENT(standin, library) {
  library.def("add_backend(str name, str data, str times) -> ()", &add_backend);
}

}  // namespace
