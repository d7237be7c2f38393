#include "chunk_flow.h"

#include <algorithm>

namespace hpcps {
namespace {

// Calls body with the memory as an array of the chunk's element type.
template <typename Body>
auto as_real(const Shape& shape, uint8_t* data, const Body& body) {
    return shape.itemsize == 4 ? body(reinterpret_cast<float*>(data)) : body(reinterpret_cast<double*>(data));
}

// A lossless codec sends the residual of an earlier codec once, and then has none.
Encoded encode_chunk(const Shape& shape, const Format& format, uint8_t* values, Span& residual, uint8_t* out) {
    const Encoded encoded = as_real(shape, values, [&](auto* x) {
        return encode(format.codec, x, reinterpret_cast<decltype(x)>(residual.data), out, shape.numel, format.keep);
    });
    if (format.codec == NONE) residual = {};
    return encoded;
}

void check_payload(const Shape& shape, Codec codec, Span payload, int source) {
    const std::string fault = payload_fault(codec, payload.data, payload.size, shape.numel, shape.itemsize);
    if (!fault.empty())
        throw std::invalid_argument("cannot accept a gradient chunk from rank " + std::to_string(source) + ": " +
                                    fault + "; run the same hpcps on every rank");
}

template <typename Chunks>
std::map<int64_t, size_t> index_of(const Chunks& chunks) {
    std::map<int64_t, size_t> index;
    for (size_t i = 0; i < chunks.size(); ++i) index[chunks[i].number] = i;
    return index;
}

}  // namespace

void ChunkFlow::cancel_reads() {
    set_tasks({});
    set_slots({}, 0, 0, false);
}

void ChunkFlow::stop_writes() {
    is_stopped_ = true;
    responses_.clear();
    pushes_.clear();
}

// --- sends ---

void ChunkFlow::write(Write message) {
    if (is_stopped_) return;
    (message.tag == response_tag_ ? responses_ : pushes_).push_back(std::move(message));
    start_writes();
}

void ChunkFlow::start_writes() {
    for (auto* queue : {&responses_, &pushes_}) {
        for (; !queue->empty() && inflight_bytes_ < limit_bytes; queue->pop_front()) {
            const Write& next = queue->front();
            const Handle request = poller_.mpi.issend(next.payload.data, next.payload.size, next.rank, next.tag);
            inflight_bytes_ += next.payload.size;
            ++num_inflight_;
            poller_.add(request, nullptr, [this, sent = next](const Status&) {
                inflight_bytes_ -= sent.payload.size;
                --num_inflight_;
                start_writes();
            });
        }
    }
}

// --- the member ---

void ChunkFlow::set_tasks(std::vector<Task> tasks) {
    poller_.cancel(&tasks_);
    tasks_ = std::move(tasks);
    task_index_ = index_of(tasks_);
    num_submitted_ = 0;
    num_started_ = 0;
    num_finished_ = 0;
}

void ChunkFlow::submit(size_t stop) { num_submitted_ = stop; }

bool ChunkFlow::start_submitted() {
    bool any_started = false;
    while (num_started_ < std::min(num_submitted_.load(), tasks_.size())) {
        Task& next = tasks_[num_started_++];
        Span payload = next.gradient;
        if (next.push.codec != NONE || next.residual.data) {
            const Encoded encoded = encode_chunk(next.shape, next.push, payload.data, next.residual, next.outgoing.data);
            payload = {next.outgoing.data, encoded.num_bytes};
            if (encoded.num_not_finite) report.not_finite.emplace_back(next.number, encoded.num_not_finite);
        }
        next.is_direct = true;
        push(next, payload, next.response.codec == NONE ? next.gradient : next.incoming);
        any_started = true;
    }
    return any_started;
}

void ChunkFlow::push(Task& task, Span payload, Span into) {
    task.into = into;
    if (task.aggregator == rank_) {
        Slot& own = slot(task.number);
        const auto position = std::find(own.sources.begin(), own.sources.end(), rank_) - own.sources.begin();
        add_part(own, static_cast<size_t>(position), payload);
        return;
    }
    // The response cannot arrive before the aggregator has the whole push, so both can use the gradient's memory.
    const Handle request = poller_.mpi.irecv(into.data, into.size, task.aggregator, response_tag_);
    poller_.add(request, &tasks_, [this, &task](const Status& status) {
        const int64_t size = poller_.mpi.received_bytes(status);
        report.received_bytes += size;
        on_response(task, size);
    });
    write({task.aggregator, push_tag_, payload, nullptr});
    report.sent_bytes += payload.size;
    report.raw_bytes += task.shape.raw_bytes();
}

void ChunkFlow::on_response(Task& task, int64_t size) {
    if (!task.is_direct) {
        report.responses.emplace_back(task.number, size);
        return;
    }
    task.is_direct = false;
    if (const Codec codec = task.response.codec; codec != NONE) {
        check_payload(task.shape, codec, {task.into.data, size}, task.aggregator);
        as_real(task.shape, task.gradient.data,
                [&](auto* out) { decode(codec, task.into.data, size, out, task.shape.numel); });
    }
    if (++num_finished_ < tasks_.size()) return;
    num_submitted_ = 0;  // the next gradient is submitted only after Python has seen the report
    num_started_ = 0;
    num_finished_ = 0;
    report.is_complete = true;
}

// --- the aggregator ---

void ChunkFlow::set_slots(std::vector<Slot> slots, int64_t buffer_bytes, size_t reads_ahead, bool is_sharded) {
    poller_.cancel(&slots_);
    slots_ = std::move(slots);
    slot_index_ = index_of(slots_);
    next_slot_ = 0;
    is_sharded_ = is_sharded;
    buffer_bytes_ = buffer_bytes;
    free_ = std::make_shared<std::vector<std::vector<uint8_t>>>();
    total_ = std::vector<uint8_t>();
    senders_.clear();
    for (Slot& each : slots_) {
        for (size_t position = 0; position < each.sources.size(); ++position) {
            const int source = each.sources[position];
            if (source == rank_) continue;
            senders_.try_emplace(source, Sender{source, position, {}, 0}).first->second.slots.push_back(&each);
        }
    }
    for (auto& [source, sender] : senders_)
        while (sender.num_posted < std::min(reads_ahead, sender.slots.size())) post_read(sender);
}

Buffer ChunkFlow::borrow() {
    if (free_->empty()) free_->emplace_back(static_cast<size_t>(buffer_bytes_));
    auto* bytes = new std::vector<uint8_t>(std::move(free_->back()));
    free_->pop_back();
    return Buffer(bytes, [free = free_](std::vector<uint8_t>* used) {
        free->push_back(std::move(*used));
        delete used;
    });
}

void ChunkFlow::post_read(Sender& sender) {
    Slot& next = *sender.slots[sender.num_posted++ % sender.slots.size()];
    Buffer buffer = borrow();
    const Handle request = poller_.mpi.irecv(buffer->data(), buffer_bytes_, sender.rank, push_tag_);
    poller_.add(request, &slots_, [this, &sender, &next, buffer](const Status& status) mutable {
        const Span payload{buffer->data(), poller_.mpi.received_bytes(status)};
        report.received_bytes += payload.size;
        next.borrowed.push_back(std::move(buffer));
        add_part(next, sender.position, payload);
        post_read(sender);
    });
}

void ChunkFlow::add_part(Slot& slot, size_t position, Span payload) {
    Term& part = slot.parts.at(position);
    check_payload(slot.shape, part.codec, payload, slot.sources[position]);
    part.payload = payload.data;
    part.num_bytes = payload.size;
    ++slot.num_arrived;
    // Responses have no header, so they must follow plan order.
    while (slots_[next_slot_].num_arrived == slots_[next_slot_].parts.size()) {
        respond(slots_[next_slot_]);
        next_slot_ = (next_slot_ + 1) % slots_.size();
    }
}

Span ChunkFlow::sum(Slot& slot, uint8_t* out) {
    const bool in_place = slot.response.codec == NONE && !slot.residual.data;
    if (!in_place) total_.resize(std::max(total_.size(), static_cast<size_t>(slot.shape.raw_bytes())));
    uint8_t* const total = in_place ? out : total_.data();
    as_real(slot.shape, total, [&](auto* acc) { decode_accumulate(acc, slot.shape.numel, slot.parts, true); });
    if (in_place) return {out, slot.shape.raw_bytes()};
    return {out, encode_chunk(slot.shape, slot.response, total, slot.residual, out).num_bytes};
}

void ChunkFlow::respond(Slot& slot) {
    const Buffer buffer = borrow();
    const double began_s = monotonic_s();
    const Span payload = sum(slot, buffer->data());
    report.summing.emplace_back(began_s, monotonic_s());
    report.summed_bytes += static_cast<int64_t>(slot.parts.size()) * slot.shape.raw_bytes();
    slot.borrowed.clear();
    slot.num_arrived = 0;
    // An empty response still tells a sender that it may push this chunk of the next gradient.
    const Span sent{payload.data, is_sharded_ ? 0 : payload.size};
    for (const int target : slot.targets) {
        write({target, response_tag_, sent, buffer});
        report.sent_bytes += sent.size;
        report.raw_bytes += is_sharded_ ? 0 : slot.shape.raw_bytes();
    }
    if (slot.targets.size() == slot.sources.size()) return;
    Task& own = task(slot.number);
    if (payload.size > own.into.size) throw std::length_error("cannot deliver a sum: its buffer is too small");
    std::memcpy(own.into.data, payload.data, static_cast<size_t>(payload.size));
    on_response(own, payload.size);
}

}  // namespace hpcps
