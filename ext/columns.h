// Kernels that turn the columns of a file into batches, with their bindings. They only move and hash bytes.
// hpcps/kernels/reference/columns.py documents them.
#pragma once
#include <algorithm>
#include <cstring>
#include <vector>

#include "arrays.h"

namespace hpcps {
namespace columns {

constexpr int64_t TILE_ROWS = 64;  // the rows of a tile stay in the first-level cache

inline std::vector<View> look_sources(const nb::list& arrays, const char* what, const View& out) {
    std::vector<View> views;
    for (nb::handle each : arrays) {
        Input array;
        if (!nb::try_cast(each, array, false)) refuse_type(out, "a source is not an array; pass uint8 arrays");
        views.push_back(look_bytes(array, what));
        refuse_overlap(views.back(), out, "out");
    }
    return views;
}

template <int64_t BYTES>
void interleave_tiles(const std::vector<View>& sources, uint8_t* out) {
    const int64_t num_rows = sources[0].numel / BYTES;
    const int64_t row_bytes = static_cast<int64_t>(sources.size()) * BYTES;
    for (int64_t first = 0; first < num_rows; first += TILE_ROWS) {
        const int64_t stop = std::min(num_rows, first + TILE_ROWS);
        const int64_t next_stop = std::min(num_rows, stop + TILE_ROWS);
        int64_t ahead = stop * row_bytes;
        uint8_t* to = out;
        for (const View& source : sources) {
            const uint8_t* from = readable<uint8_t>(source);
            for (int64_t at = stop * BYTES; at + 64 <= next_stop * BYTES; at += 64, ahead += 64) {
                __builtin_prefetch(from + at, 0, 2);
                __builtin_prefetch(out + ahead, 1, 2);
            }
            for (int64_t row = first; row < stop; ++row) std::memcpy(to + row * row_bytes, from + row * BYTES, BYTES);
            to += BYTES;
        }
    }
}

inline void interleave(const nb::list& arrays, const Output& result, int64_t item_bytes) {
    const View out = look_bytes(result, "interleave out");
    const std::vector<View> sources = look_sources(arrays, "interleave sources", out);
    bool fits = !sources.empty() && (item_bytes == 4 || item_bytes == 8);
    for (const View& each : sources)
        fits = fits && each.numel % item_bytes == 0 && each.numel * static_cast<int64_t>(sources.size()) == out.numel;
    if (!fits) refuse_value(out, "need equally long sources that fill it, with items of 4 or 8 bytes");
    nb::gil_scoped_release released;
    (item_bytes == 4 ? interleave_tiles<4> : interleave_tiles<8>)(sources, writable<uint8_t>(out));
}

inline int64_t hash_text(const uint8_t* text, int64_t num_bytes) {
    uint64_t state = static_cast<uint64_t>(num_bytes) * 0x9E3779B97F4A7C15u;
    for (int64_t done = 0; done < num_bytes; done += 8) {
        uint64_t word = 0;
        if (__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__ && done + 8 <= num_bytes)
            std::memcpy(&word, text + done, 8);
        else
            for (int64_t at = std::min(num_bytes, done + 8); at > done; --at) word = word << 8 | text[at - 1];
        state ^= word;
        state = (state ^ state >> 30) * 0xBF58476D1CE4E5B9u;
        state = (state ^ state >> 27) * 0x94D049BB133111EBu;
        state ^= state >> 31;
    }
    return static_cast<int64_t>(state >> 1);
}

inline void hash_texts(const Input& text_bytes, const Input& text_bounds, const Output& result) {
    const View data = look_bytes(text_bytes, "hash_texts data");
    const View bounds = look_typed<int32_t>(text_bounds, "hash_texts bounds");
    const View out = look_typed<int64_t>(result, "hash_texts out");
    for (const View* each : {&data, &bounds}) refuse_overlap(*each, out, "out");
    const int32_t* at = readable<int32_t>(bounds);
    if (bounds.numel != out.numel + 1 || at[0] < 0 || at[out.numel] > data.numel ||
        !std::is_sorted(at, at + bounds.numel))
        refuse_value(bounds, "need ascending positions in data, one more than out has elements");
    nb::gil_scoped_release released;
    int64_t* ids = writable<int64_t>(out);
    for (int64_t row = 0; row < out.numel; ++row)
        ids[row] = hash_text(readable<uint8_t>(data) + at[row], at[row + 1] - at[row]);
}

}  // namespace columns

inline void add_columns(nb::module_& module) {
    using nb::literals::operator""_a;
    module.def("interleave", &columns::interleave, "sources"_a, "out"_a.noconvert(), "item_bytes"_a);
    module.def("hash_texts", &columns::hash_texts, "data"_a.noconvert(), "bounds"_a.noconvert(), "out"_a.noconvert());
}

}  // namespace hpcps
