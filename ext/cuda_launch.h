// C entry points for the kernels of hpcps/kernels/cuda_src: launch by name, and device memory for programs without CuPy
// or torch. Built by nvcc with the static CUDA runtime, so it loads without a driver. Functions that return int return
// 0 or a CUDA error code, which hpcps_cuda_error describes.
#pragma once
#include <stddef.h>

extern "C" {

// The number of devices, or 0 if the kernels do not run on the current one; `why_none` then gives the reason.
int hpcps_cuda_device_count(char* why_none, size_t capacity);

const char* hpcps_cuda_error(int error);

// A kernel's argument types, one character each: p pointer, l int64, i int32, f float. Null for an unknown kernel.
const char* hpcps_cuda_arguments(const char* name);

// args[i] points to argument i. stream: a cudaStream_t, null for the default one. Returns when the launch is queued.
int hpcps_cuda_launch(const char* name, unsigned num_blocks, unsigned num_threads, void** args, void* stream);

int hpcps_cuda_allocate(void** memory, size_t num_bytes);
int hpcps_cuda_free(void* memory);
int hpcps_cuda_fill(void* memory, int byte, size_t num_bytes);
int hpcps_cuda_copy(void* to, const void* from, size_t num_bytes);  // either side on the device or the host
int hpcps_cuda_synchronize();

}  // extern "C"
