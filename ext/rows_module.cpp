// Binds RowTable: validates options, arrays and every id before any effect, then releases the GIL.
#include "rows_module.h"

#include <nanobind/ndarray.h>
#include <nanobind/stl/shared_ptr.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/vector.h>

#include <algorithm>
#include <cmath>
#include <exception>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "arrays.h"
#include "rows.h"

namespace hpcps {
namespace {

using nb::literals::operator""_a;

const std::vector<std::string> RULES = {"sgd", "adagrad", "sparse_adam", "rowwise_adagrad", "ftrl"};
const std::vector<std::string> OPTIONS_OF[] = {{"lr"},
                                               {"lr", "lr_decay", "eps", "initial_accumulator_value", "step"},
                                               {"lr", "beta1", "beta2", "eps", "step"},
                                               {"lr", "lr_decay", "eps", "initial_accumulator_value", "step"},
                                               {"lr", "l1", "l2", "beta", "step"}};

[[noreturn]] void refuse(const std::string& what, const std::string& why) {
    throw nb::value_error(("cannot " + what + ": " + why).c_str());
}

void make_table(RowTable* self, uint64_t num_rows, int64_t dim, int64_t seed, double scale, const std::string& rule,
                const std::shared_ptr<RowMemory>& memory, int64_t extra_slots) {
    const auto found = std::find(RULES.begin(), RULES.end(), rule);
    if (num_rows < 1 || num_rows > MAX_ROWS || dim < 1 || dim > 65536 || !(scale >= 0 && scale < INFINITY) ||
        found == RULES.end())
        refuse("make a RowTable", "num_rows " + std::to_string(num_rows) + ", dim " + std::to_string(dim) + ", scale " +
                                      nb::str(nb::float_(scale)).c_str() + ", rule " + rule +
                                      "; need at most 2^63 rows, a dim of at most 65536, a finite scale of at least 0"
                                      " and sgd, adagrad, sparse_adam, rowwise_adagrad or ftrl");
    if (extra_slots < 0 || extra_slots > MAX_EXTRA_SLOTS)
        refuse("make a RowTable", "extra_slots " + std::to_string(extra_slots) + ", need 0 to 16");
    new (self) RowTable(num_rows, dim, static_cast<uint64_t>(seed), scale, static_cast<Rule>(found - RULES.begin()),
                        extra_slots, memory);
}

void make_memory(RowMemory* self, const std::string& directory, int64_t num_bytes) {
    if (num_bytes < 1 << 24) refuse("make a RowMemory", std::to_string(num_bytes) + " bytes, need at least 16 MiB");
    new (self) RowMemory(directory, num_bytes);
}

View check_ids(const RowTable& table, const Input& ids, const std::string& what) {
    const View view = look_typed<int64_t>(ids, what);
    const int64_t* const id = readable<int64_t>(view);
    for (int64_t i = 0; i < view.numel; ++i)
        if (static_cast<uint64_t>(id[i]) >= table.num_rows)  // also catches negative ids
            refuse(what + "[" + std::to_string(i) + "]", "row " + std::to_string(id[i]) + ", need 0 to " +
                                                             std::to_string(table.num_rows - 1) + "; correct the id");
    return view;
}

template <typename Array>
View check_rows(const Array& array, const std::string& what, const View& ids, int64_t dim) {
    View view = look_typed<float>(array, what);
    if (view.numel != ids.numel * dim)
        refuse_value(view, std::to_string(view.numel) + " elements, need " + std::to_string(ids.numel * dim) +
                               " for " + std::to_string(ids.numel) + " ids; pass " + std::to_string(dim) + " per id");
    return view;
}

void look_up(const RowTable& self, const Input& ids, const Output& out, bool stored_only) {
    const View from = check_ids(self, ids, "look_up ids");
    const View to = check_rows(out, "look_up out", from, self.dim);
    refuse_overlap(to, from, "ids");
    nb::gil_scoped_release released;
    self.look_up(readable<int64_t>(from), from.numel, writable<float>(to), stored_only);
}

// values: the options of the rule, in the order of OPTIONS_OF.
StepScalars scalars_of(Rule rule, const double* values, double weight_decay, double decoupled_decay) {
    const auto real = [](double value) { return static_cast<float>(value); };
    const bool is_adagrad = rule == Rule::ADAGRAD || rule == Rule::ROWWISE_ADAGRAD;
    const double step = values[4];
    const double lr = is_adagrad ? values[0] / (1 + (step - 1) * values[1]) : values[0];
    StepScalars scalars{};
    scalars.step_size = real(lr);
    scalars.weight_decay = real(weight_decay);
    scalars.shrink = real(1 - lr * decoupled_decay);
    if (is_adagrad) {
        scalars.eps = real(values[2]);
        scalars.first_state = real(values[3]);
    } else if (rule == Rule::SPARSE_ADAM) {
        const double beta1 = values[1], beta2 = values[2];
        scalars.step_size = real(lr * std::sqrt(1 - std::pow(beta2, step)) / (1 - std::pow(beta1, step)));
        scalars.eps = real(values[3]);
        scalars.mean_rate = real(1 - beta1);
        scalars.square_rate = real(1 - beta2);
    } else if (rule == Rule::FTRL) {
        scalars.l1 = real(values[1]);
        scalars.l2 = real(values[2]);
        scalars.beta = real(values[3]);
    }
    return scalars;
}

StepScalars check_options(Rule rule, const nb::dict& options) {
    const std::vector<std::string>& names = OPTIONS_OF[static_cast<size_t>(rule)];
    size_t num_valid = 0;
    const auto take = [&](const std::string& name, double& value) {
        num_valid += options.contains(name.c_str()) && nb::try_cast(options[name.c_str()], value) &&
                     value >= (name == "step" ? 1 : 0) && value < (name == "beta1" || name == "beta2" ? 1 : INFINITY);
    };
    double values[5] = {}, weight_decay = 0, decoupled_decay = 0;
    for (size_t i = 0; i < names.size(); ++i) take(names[i], values[i]);
    const bool has_all = num_valid == names.size();
    if (options.size() > num_valid) take("weight_decay", weight_decay);
    if (options.size() > num_valid) take("decoupled_decay", decoupled_decay);
    if (!has_all || options.size() != num_valid)
        refuse("step with options", std::string(nb::repr(options).c_str()) + ", " + RULES[static_cast<size_t>(rule)] +
                                   " needs " + nb::repr(nb::cast(names)).c_str() +
                                   "; pass these, finite and at least 0, step at least 1, betas below 1");
    return scalars_of(rule, values, weight_decay, decoupled_decay);
}

void step(RowTable& self, const nb::list& ids, const nb::list& grads, double factor, const nb::dict& options) {
    if (ids.size() != grads.size())
        refuse("step grads", std::to_string(grads.size()) + " arrays, ids has " + std::to_string(ids.size()) +
                                 "; pass one for each");
    if (!std::isfinite(factor)) refuse("step rows", "the factor is not finite; pass a finite one");
    const StepScalars scalars = check_options(self.rule, options);
    std::vector<std::pair<Input, Input>> arrays(ids.size());  // keeps the arrays alive while the GIL is released
    std::vector<RowGradients> gradients;
    for (size_t i = 0; i < ids.size(); ++i) {
        const std::string at = "[" + std::to_string(i) + "]";
        if (!nb::try_cast(ids[i], arrays[i].first, false) || !nb::try_cast(grads[i], arrays[i].second, false))
            throw nb::type_error(("cannot step ids" + at + ": ids or gradients are not arrays; pass arrays").c_str());
        const View rows = check_ids(self, arrays[i].first, "step ids" + at);
        const View values = check_rows(arrays[i].second, "step grads" + at, rows, self.dim);
        gradients.push_back({readable<int64_t>(rows), readable<float>(values), rows.numel});
    }
    nb::gil_scoped_release released;
    self.step(gradients, static_cast<float>(factor), scalars);
}

void read(const RowTable& self, const Input& ids, const Output& values, const Output& state) {
    const View rows = check_ids(self, ids, "read ids");
    const View first = check_rows(values, "read values", rows, self.dim);
    const View second = check_rows(state, "read state", rows, self.state_dim);
    refuse_overlap(first, rows, "ids"), refuse_overlap(second, rows, "ids"), refuse_overlap(second, first, "values");
    const int64_t* const id = readable<int64_t>(rows);
    int64_t missing;
    {
        nb::gil_scoped_release released;
        missing = self.read(id, rows.numel, writable<float>(first), writable<float>(second));
    }
    if (missing >= 0)
        refuse("read ids[" + std::to_string(missing) + "]",
               "row " + std::to_string(id[missing]) + " is not stored; pass ids from touched()");
}

void restore(RowTable& self, const Input& ids, const Input& values, const Input& state) {
    const View rows = check_ids(self, ids, "restore ids");
    const View first = check_rows(values, "restore values", rows, self.dim);
    const View second = check_rows(state, "restore state", rows, self.state_dim);
    nb::gil_scoped_release released;
    self.restore(readable<int64_t>(rows), rows.numel, readable<float>(first), readable<float>(second));
}

void write(RowTable& self, const Input& ids, const Input& values, float first_state) {
    const View rows = check_ids(self, ids, "write ids");
    const View given = check_rows(values, "write values", rows, self.dim);
    nb::gil_scoped_release released;
    self.write(readable<int64_t>(rows), rows.numel, readable<float>(given), first_state);
}

int64_t copy(RowTable& self, const Output& ids, const Output& values, const Output& state) {
    const View rows = look_typed<int64_t>(ids, "copy ids");
    const View first = check_rows(values, "copy values", rows, self.dim);
    const View second = check_rows(state, "copy state", rows, self.state_dim);
    refuse_overlap(first, rows, "ids"), refuse_overlap(second, rows, "ids"), refuse_overlap(second, first, "values");
    nb::gil_scoped_release released;
    return self.copy(rows.numel, writable<int64_t>(rows), writable<float>(first), writable<float>(second));
}

void forget(RowTable& self, const Input& ids) {
    const View rows = check_ids(self, ids, "forget ids");
    nb::gil_scoped_release released;
    self.forget(readable<int64_t>(rows), rows.numel);
}

nb::ndarray<nb::numpy, int64_t, nb::ndim<1>> touched(const RowTable& self, int part, int num_parts) {
    if (part < -1 || part >= NUM_PARTS) refuse("list stored rows", "part " + std::to_string(part) + ", need 0 to 255");
    if (num_parts < 1 || num_parts > NUM_PARTS - part)
        refuse("list stored rows", std::to_string(num_parts) + " parts, need 1 to " + std::to_string(NUM_PARTS - part));
    auto* const ids = new std::vector<int64_t>;
    const nb::capsule owner(ids, [](void* data) noexcept { delete static_cast<std::vector<int64_t>*>(data); });
    {
        nb::gil_scoped_release released;
        *ids = self.touched(part, num_parts);
    }
    return {ids->data(), {ids->size()}, owner};
}

int64_t find_unique(const Input& ids, const Output& unique, const Output& places) {
    const View from = look_typed<int64_t>(ids, "unique_ids ids");
    const View once = look_typed<int64_t>(unique, "unique_ids unique");
    const View at = look_typed<int64_t>(places, "unique_ids places");
    if (once.numel != from.numel || at.numel != from.numel || from.numel > INT32_MAX)
        refuse("unique_ids", std::to_string(from.numel) + ", " + std::to_string(once.numel) + " and " +
                                 std::to_string(at.numel) + " elements; pass arrays of one size, below 2^31");
    refuse_overlap(once, from, "ids"), refuse_overlap(at, from, "ids"), refuse_overlap(at, once, "unique");
    nb::gil_scoped_release released;
    return unique_ids(readable<int64_t>(from), from.numel, writable<int64_t>(once), writable<int64_t>(at));
}

}  // namespace

void add_row_table(nb::module_& module) {
    nb::register_exception_translator([](const std::exception_ptr& thrown, void*) {
        try {
            std::rethrow_exception(thrown);
        } catch (const DiskError& error) {
            PyErr_SetString(PyExc_OSError, error.what());
        }
    });
    nb::class_<RowMemory>(module, "RowMemory", "See hpcps.kernels.reference.rows")
        .def("__init__", &make_memory, "folder"_a, "num_bytes"_a);
    module.def("unique_ids", &find_unique, "ids"_a.noconvert(), "unique"_a.noconvert(), "places"_a.noconvert());
    nb::class_<RowTable>(module, "RowTable", "See hpcps.kernels.reference.rows")
        .def("__init__", &make_table, "num_rows"_a, "dim"_a, nb::kw_only(), "seed"_a, "scale"_a, "rule"_a,
             "memory"_a.none() = nb::none(), "extra_slots"_a = 0)
        .def("look_up", &look_up, "ids"_a.noconvert(), "out"_a.noconvert(), nb::kw_only(), "stored_only"_a = false)
        .def("step", &step, "ids"_a, "grads"_a, "factor"_a, "numbers"_a)
        .def("read", &read, "ids"_a.noconvert(), "values"_a.noconvert(), "state"_a.noconvert())
        .def("restore", &restore, "ids"_a.noconvert(), "values"_a.noconvert(), "state"_a.noconvert())
        .def("write", &write, "ids"_a.noconvert(), "values"_a.noconvert(), "first_state"_a)
        .def("forget", &forget, "ids"_a.noconvert())
        .def("touched", &touched, "part"_a = -1, "num_parts"_a = 1)
        .def("begin_copy", &RowTable::begin_copy, nb::call_guard<nb::gil_scoped_release>())
        .def("copy", &copy, "ids"_a.noconvert(), "values"_a.noconvert(), "state"_a.noconvert())
        .def_prop_ro("num_touched", &RowTable::num_touched)
        .def_prop_ro("num_bytes", &RowTable::num_bytes, nb::call_guard<nb::gil_scoped_release>());
}

}  // namespace hpcps
