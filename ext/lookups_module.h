// Python bindings of the kernels that work on the ids and rows of a whole batch.
#pragma once
#include <nanobind/nanobind.h>

namespace hpcps {

void add_lookups(nanobind::module_& module);

}  // namespace hpcps
