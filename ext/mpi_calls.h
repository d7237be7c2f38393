// Calls into the MPI library that mpi4py has loaded, through function addresses, so that one build serves every MPI.
// Handles are ints in MPICH and its derivatives, and pointers in Open MPI and the standard ABI. A status is opaque.
#pragma once
#include <array>
#include <cstdint>
#include <cstring>
#include <stdexcept>
#include <string>
#include <vector>

namespace hpcps {

using Handle = uintptr_t;
using Status = std::array<uint64_t, 8>;  // larger than that of any MPI

struct MpiCalls {
    uintptr_t irecv_at, issend_at, testsome_at, get_count_at, cancel_at, wait_at, error_string_at;
    size_t handle_bytes, status_bytes;
    Handle comm, byte_type, null_request;

    Handle load(const void* at) const {
        return by_type([&](auto handle) {
            std::memcpy(&handle, at, sizeof handle);
            return Handle{handle};
        });
    }

    void store(void* at, Handle handle) const {
        by_type([&](auto narrow) {
            narrow = static_cast<decltype(narrow)>(handle);
            std::memcpy(at, &narrow, sizeof narrow);
            return handle;
        });
    }

    Handle irecv(void* data, int64_t size, int rank, int tag) const {
        return start(irecv_at, "Irecv", data, size, rank, tag);
    }

    Handle issend(const void* data, int64_t size, int rank, int tag) const {
        return start(issend_at, "Issend", data, size, rank, tag);
    }

    // `requests` and `statuses` are packed arrays of the library's types. Returns how many have completed.
    size_t testsome(size_t count, void* requests, int* indices, void* statuses) const {
        int num_done = 0;
        call(testsome_at, "Testsome", static_cast<int>(count), requests, &num_done, indices, statuses);
        return num_done > 0 ? static_cast<size_t>(num_done) : 0;  // MPI_UNDEFINED is negative
    }

    int64_t received_bytes(const Status& status) const {
        int count = 0;
        by_type([&](auto type) {
            call(get_count_at, "Get_count", status.data(), static_cast<decltype(type)>(byte_type), &count);
            return Handle{};
        });
        return count;
    }

    void cancel(void* request) const {
        Status status;
        call(cancel_at, "Cancel", request);
        call(wait_at, "Wait", request, status.data());
    }

private:
    template <typename Body>
    Handle by_type(const Body& body) const {
        return handle_bytes == sizeof(uint32_t) ? body(uint32_t{}) : body(uintptr_t{});
    }

    template <typename... Arguments>
    void call(uintptr_t function, const char* name, Arguments... arguments) const {
        const int code = reinterpret_cast<int (*)(Arguments...)>(function)(arguments...);
        if (code == 0) return;
        std::vector<char> text(1 << 16);  // far above MPI_MAX_ERROR_STRING
        int length = 0;
        reinterpret_cast<int (*)(int, char*, int*)>(error_string_at)(code, text.data(), &length);
        throw std::runtime_error(std::string("MPI_") + name + " failed: " + text.data());
    }

    Handle start(uintptr_t function, const char* name, const void* data, int64_t size, int rank, int tag) const {
        if (size > INT32_MAX) throw std::length_error("cannot transfer a chunk of 2 GiB or more");
        return by_type([&](auto request) {
            using Narrow = decltype(request);
            call(function, name, data, static_cast<int>(size), static_cast<Narrow>(byte_type), rank, tag,
                 static_cast<Narrow>(comm), &request);
            return Handle{request};
        });
    }
};

}  // namespace hpcps
