// Python bindings of the progress engine. hpcps/transport/engine.py documents its methods.
#pragma once
#include <nanobind/nanobind.h>

namespace hpcps {

void add_engine(nanobind::module_& module);

}  // namespace hpcps
