// Tests all pending MPI requests of a rank, and sleeps until the network has news. Most wakeups bring only part of a
// message, or a chunk that ChunkFlow handles, so they need no Python. Progress thread only, except for `wake`.
#pragma once
#include <atomic>
#include <functional>
#include <vector>

#include "mpi_calls.h"

namespace hpcps {

double monotonic_s();  // the clock of Python's time.monotonic

class Poller {
public:
    using Then = std::function<void(const Status&)>;

    // pipe_fd: a write to this pipe ends a sleep. loop_fds: readable while MPI has work.
    Poller(const MpiCalls& mpi, int pipe_fd, const std::vector<int>& loop_fds);
    Poller(const Poller&) = delete;
    ~Poller() { close(); }

    void add(Handle request, const void* owner, Then then);
    void cancel(const void* owner);  // all its requests, which must be receives; not from a callback

    // Runs the callbacks of completed requests, and returns whether there were any.
    bool test();

    // Calls `advance` after each wakeup until it returns true, or the pipe is written. Returns false on timeout.
    bool sleep(double seconds, const std::function<bool()>& advance, const std::function<bool()>& is_sending);

    // Makes a running `sleep` call `advance`. Returns false if there is none. Any thread.
    bool wake();

    void close();

    const MpiCalls mpi;

private:
    struct Pending {
        const void* owner;
        Then then;
    };

    void remove(size_t index);

    std::vector<uint8_t> handles_, statuses_;  // packed, as MPI takes them
    std::vector<Pending> pending_;
    std::vector<int> indices_;
    std::vector<std::pair<Then, Status>> done_;
    int pipe_fd_, epoll_fd_, event_fd_;
    std::atomic<bool> is_sleeping_{false};
};

}  // namespace hpcps
