#include "poller.h"

#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <time.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cmath>
#include <system_error>

namespace hpcps {
namespace {

// MPI may receive a message inside the very call that reports none, and no wakeup follows. The first timeout is
// therefore short.
constexpr double FIRST_TIMEOUT_S = 0.001;
constexpr double TIMEOUT_GROWTH = 8;
constexpr double SENDING_TIMEOUT_S = 0.01;
constexpr int MAX_EVENTS = 8;

bool watch(int epoll_fd, int fd, uint32_t flags) {
    epoll_event event{};
    event.events = flags;
    event.data.fd = fd;
    return epoll_ctl(epoll_fd, EPOLL_CTL_ADD, fd, &event) == 0;
}

}  // namespace

double monotonic_s() {
    timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return static_cast<double>(now.tv_sec) + 1e-9 * static_cast<double>(now.tv_nsec);
}

Poller::Poller(const MpiCalls& calls, int pipe_fd, const std::vector<int>& loop_fds)
    : mpi(calls),
      pipe_fd_(pipe_fd),
      epoll_fd_(epoll_create1(EPOLL_CLOEXEC)),
      event_fd_(eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)) {
    // Edge-triggered, so that the counter never has to be read.
    bool is_open = watch(epoll_fd_, event_fd_, EPOLLIN | EPOLLET) && watch(epoll_fd_, pipe_fd, EPOLLIN);
    for (const int fd : loop_fds) is_open = is_open && watch(epoll_fd_, fd, EPOLLIN);
    if (!is_open) {
        const int cause = errno;
        close();
        throw std::system_error(cause, std::generic_category(), "cannot watch the network; check ulimit -n");
    }
}

void Poller::close() {
    for (int* fd : {&epoll_fd_, &event_fd_}) {
        if (*fd >= 0) ::close(*fd);
        *fd = -1;
    }
}

void Poller::add(Handle request, const void* owner, Then then) {
    handles_.resize(handles_.size() + mpi.handle_bytes);
    mpi.store(&handles_[pending_.size() * mpi.handle_bytes], request);
    pending_.push_back({owner, std::move(then)});
}

void Poller::remove(size_t index) {
    const auto handle = handles_.begin() + static_cast<ptrdiff_t>(index * mpi.handle_bytes);
    handles_.erase(handle, handle + static_cast<ptrdiff_t>(mpi.handle_bytes));
    pending_.erase(pending_.begin() + static_cast<ptrdiff_t>(index));
}

void Poller::cancel(const void* owner) {
    for (size_t index = pending_.size(); index-- > 0;) {
        if (pending_[index].owner != owner) continue;
        mpi.cancel(&handles_[index * mpi.handle_bytes]);
        remove(index);
    }
}

bool Poller::test() {
    const size_t count = pending_.size();
    if (count == 0) return false;
    indices_.resize(count);
    statuses_.resize(count * mpi.status_bytes);
    size_t num_done = 0;
    for (int attempt = 0; attempt < 2 && num_done == 0; ++attempt)  // the first call may only receive
        num_done = mpi.testsome(count, handles_.data(), indices_.data(), statuses_.data());
    indices_.resize(num_done);
    done_.resize(num_done);
    for (size_t i = 0; i < num_done; ++i) {
        done_[i].first = std::move(pending_[static_cast<size_t>(indices_[i])].then);
        std::memcpy(done_[i].second.data(), &statuses_[i * mpi.status_bytes], mpi.status_bytes);
    }
    std::sort(indices_.rbegin(), indices_.rend());
    for (const int index : indices_) remove(static_cast<size_t>(index));
    for (const auto& [then, status] : done_) then(status);
    done_.clear();
    return num_done > 0;
}

bool Poller::sleep(double seconds, const std::function<bool()>& advance, const std::function<bool()>& is_sending) {
    struct Sleeping {
        std::atomic<bool>& flag;
        ~Sleeping() { flag = false; }
    } sleeping{is_sleeping_};
    is_sleeping_ = true;
    const double end_s = monotonic_s() + seconds;
    double timeout_s = FIRST_TIMEOUT_S;
    for (double left_s = seconds; left_s > 0; left_s = end_s - monotonic_s()) {
        epoll_event events[MAX_EVENTS];
        const int timeout_ms = static_cast<int>(std::ceil(1e3 * std::min(timeout_s, left_s)));
        const int count = epoll_wait(epoll_fd_, events, MAX_EVENTS, timeout_ms);
        for (int i = 0; i < count; ++i) {
            char notifications[4096];
            if (events[i].data.fd == pipe_fd_ && read(pipe_fd_, notifications, sizeof notifications) >= 0) return true;
        }
        if (advance()) return true;
        timeout_s = count > 0 ? FIRST_TIMEOUT_S : timeout_s * TIMEOUT_GROWTH;
        if (is_sending()) timeout_s = std::min(timeout_s, SENDING_TIMEOUT_S);
    }
    return false;
}

bool Poller::wake() { return is_sleeping_ && eventfd_write(event_fd_, 1) == 0; }

}  // namespace hpcps
