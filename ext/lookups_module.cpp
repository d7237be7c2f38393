// Binds the kernels of hpcps.kernels.reference.lookups: validates every index before any effect.
#include "lookups_module.h"

#include <nanobind/ndarray.h>

#include <algorithm>
#include <cstdlib>
#include <string>

#include "arrays.h"
#include "lookups.h"
#include "rows.h"

namespace hpcps {
namespace {

using nb::literals::operator""_a;
using Matrix = nb::ndarray<const float, nb::ndim<2>, nb::device::cpu>;
using DenseMatrix = nb::ndarray<const float, nb::ndim<2>, nb::c_contig, nb::device::cpu>;
using OutputMatrix = nb::ndarray<float, nb::ndim<2>, nb::c_contig, nb::device::cpu>;

template <typename Array>
int64_t length(const Array& array, size_t axis) {
    return static_cast<int64_t>(array.shape(axis));
}

// The memory that a matrix spans. Its rows may be apart, as in a slice of a wider one.
template <typename Array>
View look_matrix(const Array& array, const char* what, int64_t dim) {
    View view{what, array.data(), 0, 32};
    if (length(array, 1) != dim) refuse_value(view, "its rows have another width; pass matrices of one width");
    if (array.size() == 0) return view;
    if ((dim > 1 && array.stride(1) != 1) || array.stride(0) < 0 || view.begin() % sizeof(float) != 0)
        refuse_type(view, "its rows are not contiguous; pass a contiguous array");
    view.numel = (length(array, 0) - 1) * array.stride(0) + dim;
    return view;
}

void check_offsets(const View& offsets, int64_t num_parts, int64_t total) {
    const int64_t* const at = readable<int64_t>(offsets);
    if (num_parts < 0 || offsets.numel != num_parts + 1 || at[0] != 0 || at[num_parts] != total ||
        !std::is_sorted(at, at + offsets.numel))
        refuse_value(offsets, "need " + std::to_string(num_parts + 1) + " that ascend from 0 to " +
                                  std::to_string(total) + "; correct them");
}

Bags check_bags(const Input& places, const Input& offsets, const View& out, int64_t num_rows, Bags bags) {
    const View at = look_typed<int64_t>(places, "pool places");
    const View ends = look_typed<int64_t>(offsets, "pool offsets");
    if (ends.numel > 0) check_offsets(ends, bags.num_bags, at.numel);
    else if ((bags.num_bags > 0 ? at.numel % bags.num_bags : at.numel) != 0)
        refuse_value(at, "they do not make bags of one size; pass offsets");
    bags.places = readable<int64_t>(at);
    bags.offsets = ends.numel > 0 ? readable<int64_t>(ends) : nullptr;
    bags.num_places = at.numel;
    if (std::any_of(bags.places, bags.places + at.numel, [&](int64_t row) { return row < 0 || row >= num_rows; }))
        refuse_value(at, "need 0 to " + std::to_string(num_rows - 1) + "; correct them");
    refuse_overlap(out, at, "places"), refuse_overlap(out, ends, "offsets");
    return bags;
}

void pool(const DenseMatrix& rows, const Input& places, const Input& offsets, const OutputMatrix& out, bool mean,
          int64_t padding) {
    const int64_t dim = length(out, 1);
    const View to = look_matrix(out, "pool out", dim);
    refuse_overlap(to, look_matrix(rows, "pool input", dim), "the input");
    const Bags bags = check_bags(places, offsets, to, length(rows, 0), {{}, {}, 0, length(out, 0), padding, mean});
    nb::gil_scoped_release released;
    pool_rows(bags, rows.data(), dim, out.data());
}

void unpool(const Matrix& gradients, const Input& places, const Input& offsets, const OutputMatrix& out, bool mean,
            int64_t padding) {
    const int64_t dim = length(out, 1);
    const View to = look_matrix(out, "pool out", dim);
    refuse_overlap(to, look_matrix(gradients, "pool input", dim), "the input");
    const Bags bags = check_bags(places, offsets, to, length(out, 0), {{}, {}, 0, length(gradients, 0), padding, mean});
    nb::gil_scoped_release released;
    unpool_rows(bags, gradients.data(), gradients.stride(0), dim, out.data(), length(out, 0));
}

void find_in_tables(const Input& known, const Input& known_offsets, const Input& ids, const Input& offsets,
                    const Output& places) {
    const View among = look_typed<int64_t>(known, "find known");
    const View among_ends = look_typed<int64_t>(known_offsets, "find offsets");
    const View from = look_typed<int64_t>(ids, "find ids");
    const View from_ends = look_typed<int64_t>(offsets, "find offsets");
    const View to = look_typed<int64_t>(places, "find places");
    const int64_t num_tables = from_ends.numel - 1;
    check_offsets(among_ends, num_tables, among.numel), check_offsets(from_ends, num_tables, from.numel);
    if (to.numel != from.numel) refuse_value(to, "their number differs from that of the ids; pass one per id");
    for (const View* input : {&among, &among_ends, &from, &from_ends}) refuse_overlap(to, *input, "an input");
    nb::gil_scoped_release released;
    const int64_t *first = readable<int64_t>(among_ends), *begin = readable<int64_t>(from_ends);
    for (int64_t table = 0; table < num_tables; ++table, ++first, ++begin) {
        int64_t* const found = writable<int64_t>(to) + begin[0];
        const int64_t num_ids = begin[1] - begin[0], base = first[0];
        find_ids(readable<int64_t>(among) + base, first[1] - base, readable<int64_t>(from) + begin[0], num_ids, found);
        for (int64_t i = 0; i < num_ids; ++i) found[i] += base & ~(found[i] >> 63);  // -1 stays
    }
}

}  // namespace

void add_lookups(nb::module_& module) {
    module.def("pool_rows", &pool, "rows"_a.noconvert(), "places"_a.noconvert(), "offsets"_a.noconvert(),
               "out"_a.noconvert(), nb::kw_only(), "mean"_a = false, "padding"_a = -1);
    module.def("unpool_rows", &unpool, "gradients"_a.noconvert(), "places"_a.noconvert(), "offsets"_a.noconvert(),
               "out"_a.noconvert(), nb::kw_only(), "mean"_a = false, "padding"_a = -1);
    module.def("find_in_tables", &find_in_tables, "known"_a.noconvert(), "known_offsets"_a.noconvert(),
               "ids"_a.noconvert(), "offsets"_a.noconvert(), "places"_a.noconvert());
}

}  // namespace hpcps
