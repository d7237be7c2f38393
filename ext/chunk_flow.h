// One rank's part of the two-hop exchange: it pushes chunks, sums those that it aggregates, and receives the sums.
// Messages and bits are those of hpcps/exchange/{member,aggregator}.py, so each rank may use either implementation.
// Progress thread only, except for `submit`.
#pragma once
#include <atomic>
#include <deque>
#include <map>
#include <memory>
#include <vector>

#include "codec.h"
#include "poller.h"

namespace hpcps {

struct Shape {
    int64_t numel, itemsize;
    int64_t raw_bytes() const { return numel * itemsize; }
};

struct Format {
    Codec codec;
    int64_t keep;
};

struct Span {
    uint8_t* data = nullptr;
    int64_t size = 0;
};

// A chunk that this rank pushes. Without a codec, it is sent from the gradient and received into it.
struct Task {
    int64_t number;
    int aggregator;
    Shape shape;
    Format push, response;
    Span gradient, residual, outgoing, incoming;
    Span into{};             // receives the response of the push in flight
    bool is_direct = false;  // that push came from `submit`
};

using Buffer = std::shared_ptr<std::vector<uint8_t>>;

// A chunk that this rank sums.
struct Slot {
    int64_t number;
    Shape shape;
    std::vector<int> sources, targets;
    std::vector<Term> parts;  // one for each source
    Format response;
    Span residual{};
    std::vector<Buffer> borrowed{};
    size_t num_arrived = 0;
};

// What has happened since Python last looked.
struct Report {
    std::vector<std::pair<int64_t, int64_t>> responses;   // chunk and payload size, for each call of `push`
    std::vector<std::pair<int64_t, int64_t>> not_finite;  // submitted chunks, and their non-finite elements
    bool is_complete = false;                             // the submitted gradient holds its whole sum
    std::vector<std::pair<double, double>> summing;       // begin and end of each sum on this rank
    int64_t sent_bytes = 0, raw_bytes = 0, received_bytes = 0, summed_bytes = 0;

    bool is_urgent() const { return is_complete || !responses.empty(); }
    bool is_empty() const { return !is_urgent() && !(sent_bytes | received_bytes | summed_bytes); }
};

class ChunkFlow {
public:
    ChunkFlow(Poller& poller, int rank, int push_tag, int response_tag)
        : poller_(poller), rank_(rank), push_tag_(push_tag), response_tag_(response_tag) {}

    // A new plan, in plan order; no gradient may be in flight. With `is_sharded`, responses to other ranks are empty.
    void set_slots(std::vector<Slot> slots, int64_t buffer_bytes, size_t reads_ahead, bool is_sharded);
    void set_tasks(std::vector<Task> tasks);
    Slot& slot(int64_t number) { return slots_[slot_index_.at(number)]; }
    Task& task(int64_t number) { return tasks_[task_index_.at(number)]; }

    // Pushes a payload that Python has made, and reports the response as it is.
    void push(Task& task, Span payload, Span into);

    // The first `stop` tasks are ready: encode them, and decode their responses into the gradient.
    void submit(size_t stop);

    // Starts the submitted tasks, and returns whether there were any.
    bool start_submitted();

    // The two stages of a shutdown. Receives stay posted until the other ranks' sends have completed.
    void stop_writes();
    void cancel_reads();

    bool is_sending() const { return num_inflight_ > 0; }

    int64_t limit_bytes = 1;  // on the sends in flight; see hpcps/transport/streams.py
    Report report;

private:
    struct Write {
        int rank, tag;
        Span payload;
        Buffer kept;
    };

    struct Sender {
        int rank;
        size_t position;
        std::vector<Slot*> slots;
        size_t num_posted;
    };

    Buffer borrow();
    void write(Write message);
    void start_writes();
    void post_read(Sender& sender);
    void add_part(Slot& slot, size_t position, Span payload);
    void respond(Slot& slot);
    Span sum(Slot& slot, uint8_t* out);
    void on_response(Task& task, int64_t size);

    Poller& poller_;
    const int rank_, push_tag_, response_tag_;

    std::vector<Task> tasks_;
    std::map<int64_t, size_t> task_index_;
    std::atomic<size_t> num_submitted_{0};
    size_t num_started_ = 0, num_finished_ = 0;

    std::vector<Slot> slots_;
    std::map<int64_t, size_t> slot_index_;
    std::map<int, Sender> senders_;
    size_t next_slot_ = 0;
    bool is_sharded_ = false;
    std::shared_ptr<std::vector<std::vector<uint8_t>>> free_;  // a send in flight may outlive its plan
    int64_t buffer_bytes_ = 0;
    std::vector<uint8_t> total_;

    std::deque<Write> responses_, pushes_;
    int64_t inflight_bytes_ = 0, num_inflight_ = 0;
    bool is_stopped_ = false;
};

}  // namespace hpcps
