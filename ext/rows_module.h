// Python bindings of RowTable and the other embedding kernels.
#pragma once
#include <nanobind/nanobind.h>

namespace hpcps {

void add_row_table(nanobind::module_& module);

}  // namespace hpcps
