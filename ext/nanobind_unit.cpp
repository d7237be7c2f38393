// The nanobind runtime, compiled as one source file of this extension.
#include <nb_combined.cpp>
