// A thread pool for large arrays, one per process. OpenMP is avoided: it would be a second runtime beside torch's, and
// thread sanitizers do not support it. Results must not depend on the number of parts.
#pragma once
#include <cstdint>

namespace hpcps {

// Maximum threads per call; the default is the number of cores in the calling thread's affinity mask.
int num_threads();
void set_num_threads(int number);  // at least 1

// The number of parts for an array: at least 1, at most one per thread, each of at least 256k elements (waking a thread
// takes about 30 us, measured on a loaded machine).
int64_t num_parts_of(int64_t numel);

// First element of a part; boundaries are multiples of 4096 elements.
int64_t part_begin(int64_t part, int64_t num_parts, int64_t numel);

// Calls run(context, part) for every part and waits for all. run must not throw. The calling thread participates, and
// runs all parts itself if another call is using the pool. Safe in a forked child, which starts its own pool.
void run_parts(int64_t num_parts, void (*run)(void* context, int64_t part), void* context);

// The same for a callable body(part).
template <typename Body>
void run_parts(int64_t num_parts, const Body& body) {
    run_parts(
        num_parts, [](void* given, int64_t part) { (*static_cast<const Body*>(given))(part); },
        const_cast<Body*>(&body));
}

// The same for a callable body(part, begin, end).
template <typename Body>
void for_parts(int64_t num_parts, int64_t numel, const Body& body) {
    run_parts(num_parts, [&](int64_t part) {
        body(part, part_begin(part, num_parts, numel), part_begin(part + 1, num_parts, numel));
    });
}

}  // namespace hpcps
