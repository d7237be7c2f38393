// The engine keeps pointers to the arrays and requests that it is given. Python must keep them alive.
#include "engine_module.h"

#include <nanobind/stl/array.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/pair.h>
#include <nanobind/stl/vector.h>
#include <unistd.h>

#include <algorithm>
#include <exception>
#include <optional>
#include <utility>

#include "arrays.h"
#include "chunk_flow.h"

namespace hpcps {
namespace {

using nb::literals::operator""_a;

// Python unwinds a daemon thread that asks for the GIL during shutdown, which would abort the process in nanobind.
template <typename Body>
bool without_gil(const Body& body) {
    PyThreadState* const state = PyEval_SaveThread();
    std::exception_ptr error;
    bool result = false;
    try {
        result = body();
    } catch (const std::exception&) {
        error = std::current_exception();
    }
    try {
        PyEval_RestoreThread(state);
    } catch (...) {
        for (;;) pause();
    }
    if (error) std::rethrow_exception(error);
    return result;
}

template <typename Value>
Value field(nb::handle object, const char* name) {
    return nb::cast<Value>(object.attr(name));
}

// The memory of an array of at least `least_bytes`; empty for None.
Span span_of(nb::handle array, int64_t least_bytes) {
    if (array.is_none()) return {};
    const View view = look(nb::cast<Input>(array, false), "exchange a chunk");
    const int64_t size = view.numel * view.bits / 8;
    if (size < least_bytes) refuse_value(view, std::to_string(size) + " bytes, need " + std::to_string(least_bytes));
    return {writable<uint8_t>(view), size};
}

Format format_of(nb::handle format) {
    const int codec = field<int>(format, "codec");
    if (codec < 0 || codec >= NUM_CODECS) throw nb::value_error("cannot exchange a chunk: its codec is not built in");
    return {static_cast<Codec>(codec), field<int64_t>(format, "keep")};
}

int64_t max_bytes(const Format& format, const Shape& shape) {
    return wire_bytes(format.codec, shape.numel, shape.itemsize, format.keep);
}

Task task_of(nb::handle given) {
    const nb::object gradient = given.attr("gradients")[0];
    Task task{};
    task.number = field<int64_t>(given, "number");
    task.aggregator = field<int>(given, "aggregator");
    task.shape = {field<int64_t>(gradient, "size"), field<int64_t>(gradient, "itemsize")};
    task.push = format_of(given.attr("push"));
    task.response = format_of(given.attr("response"));
    task.gradient = span_of(gradient, 0);
    task.residual = span_of(given.attr("residual"), task.shape.raw_bytes());
    if (task.push.codec != NONE || task.residual.data)
        task.outgoing = span_of(given.attr("outgoing"), max_bytes(task.push, task.shape));
    if (task.response.codec != NONE)
        task.incoming = span_of(given.attr("incoming"), max_bytes(task.response, task.shape));
    return task;
}

Slot slot_of(nb::handle given, int64_t& buffer_bytes) {
    const int64_t itemsize = field<int64_t>(given.attr("dtype"), "itemsize");
    Slot slot{};
    slot.number = field<int64_t>(given, "number");
    slot.shape = {field<int64_t>(given, "raw_bytes") / itemsize, itemsize};
    slot.sources = field<std::vector<int>>(given, "sources");
    slot.targets = field<std::vector<int>>(given, "targets");
    slot.response = format_of(given.attr("response"));
    buffer_bytes = std::max(buffer_bytes, max_bytes(slot.response, slot.shape));
    for (nb::handle each : field<nb::list>(given, "formats")) {
        const Format format = format_of(each);
        slot.parts.push_back({format.codec, nullptr, 0, 1.0});
        buffer_bytes = std::max(buffer_bytes, max_bytes(format, slot.shape));
    }
    return slot;
}

MpiCalls calls_of(nb::handle library) {
    const auto at = field<std::array<uintptr_t, 7>>(library, "functions");
    const auto get = [&](const char* name) { return field<uintptr_t>(library, name); };
    if (get("status_bytes") > sizeof(Status)) throw nb::value_error("cannot use this MPI: its status is too large");
    return {at[0], at[1], at[2], at[3], at[4], at[5], at[6], get("handle_bytes"), get("status_bytes"),
            get("comm"), get("byte_type"), get("null_request")};
}

class Engine {
public:
    Engine(nb::handle library, int rank, int push_tag, int response_tag, int pipe_fd, const std::vector<int>& loop_fds)
        : poller(calls_of(library), pipe_fd, loop_fds), flow(poller, rank, push_tag, response_tag) {}

    // Takes over the request in an mpi4py object, which then only keeps its buffers alive.
    void add(uintptr_t address) {
        void* const at = reinterpret_cast<void*>(address);
        poller.add(poller.mpi.load(at), at, [this, address](const Status& status) {
            completed_.emplace_back(address, status);
        });
        poller.mpi.store(at, poller.mpi.null_request);
    }

    void cancel(uintptr_t address) {
        poller.cancel(reinterpret_cast<void*>(address));
        const auto is_it = [&](const auto& each) { return each.first == address; };
        completed_.erase(std::remove_if(completed_.begin(), completed_.end(), is_it), completed_.end());
    }

    uintptr_t take_completed(uintptr_t status_address) {
        if (completed_.empty()) return 0;
        const auto [address, status] = completed_.front();
        completed_.pop_front();
        std::memcpy(reinterpret_cast<void*>(status_address), status.data(), poller.mpi.status_bytes);
        return address;
    }

    bool poll() {
        return needs_python() || without_gil([&] { return advance(); });
    }

    bool sleep(double seconds) {
        const auto work = [&] {
            // Bounded, so that a stream of chunks does not keep Python's own work waiting.
            const double end_s = monotonic_s() + MAX_BUSY_S;
            while (advance())
                if (needs_python() || monotonic_s() > end_s) return true;
            return false;
        };
        return without_gil([&] { return poller.sleep(seconds, work, [&] { return flow.is_sending(); }); });
    }

    void set_slots(const nb::list& given, size_t reads_ahead, bool is_sharded) {
        std::vector<Slot> slots;
        int64_t buffer_bytes = 0;
        for (nb::handle each : given) slots.push_back(slot_of(each, buffer_bytes));
        flow.set_slots(std::move(slots), buffer_bytes, reads_ahead, is_sharded);
    }

    void set_residual(int64_t number, nb::handle residual) {
        Slot& slot = flow.slot(number);
        slot.residual = span_of(residual, slot.shape.raw_bytes());
    }

    void set_tasks(const nb::list& given) {
        std::vector<Task> tasks;
        for (nb::handle each : given) tasks.push_back(task_of(each));
        flow.set_tasks(std::move(tasks));
    }

    void push(int64_t number, nb::handle payload, nb::handle into) {
        const Span from = span_of(payload, 0);
        const Span to = span_of(into, 0);
        without_gil([&] {
            flow.push(flow.task(number), from, to);
            return true;
        });
    }

    bool submit(size_t stop) {
        flow.submit(stop);
        return poller.wake();
    }

    std::optional<Report> take_report() {
        if (flow.report.is_empty()) return std::nullopt;
        return std::exchange(flow.report, {});
    }

    Poller poller;
    ChunkFlow flow;

private:
    static constexpr double MAX_BUSY_S = 0.01;

    bool advance() {
        const bool any_started = flow.start_submitted();
        return poller.test() || any_started;
    }

    bool needs_python() const { return !completed_.empty() || flow.report.is_urgent(); }

    std::deque<std::pair<uintptr_t, Status>> completed_;
};

}  // namespace

void add_engine(nb::module_& module) {
    nb::class_<Report>(module, "EngineReport")
        .def_ro("responses", &Report::responses)
        .def_ro("not_finite", &Report::not_finite)
        .def_ro("is_complete", &Report::is_complete)
        .def_ro("summing", &Report::summing)
        .def_ro("sent_bytes", &Report::sent_bytes)
        .def_ro("raw_bytes", &Report::raw_bytes)
        .def_ro("received_bytes", &Report::received_bytes)
        .def_ro("summed_bytes", &Report::summed_bytes);
    nb::class_<Engine>(module, "Engine")
        .def(nb::init<nb::handle, int, int, int, int, const std::vector<int>&>(), "library"_a, "rank"_a, "push_tag"_a,
             "response_tag"_a, "pipe_fd"_a, "loop_fds"_a)
        .def("add", &Engine::add)
        .def("cancel", &Engine::cancel)
        .def("take_completed", &Engine::take_completed)
        .def("poll", &Engine::poll)
        .def("sleep", &Engine::sleep)
        .def("set_slots", &Engine::set_slots, "slots"_a, "reads_ahead"_a, "is_sharded"_a)
        .def("set_residual", &Engine::set_residual, "number"_a, "residual"_a.none())
        .def("set_tasks", &Engine::set_tasks)
        .def("push", &Engine::push)
        .def("submit", &Engine::submit, "stop"_a)
        .def("take_report", &Engine::take_report)
        .def("limit_writes", [](Engine& engine, int64_t num_bytes) { engine.flow.limit_bytes = num_bytes; })
        .def("is_sending", [](const Engine& engine) { return engine.flow.is_sending(); })
        .def("stop_writes", [](Engine& engine) { engine.flow.stop_writes(); })
        .def("cancel_reads", [](Engine& engine) { engine.flow.cancel_reads(); })
        .def("close", [](Engine& engine) { engine.poller.close(); });
}

}  // namespace hpcps
