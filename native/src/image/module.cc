// Resamples 8-bit images and converts them to floats. native/image.ts documents both and has fallbacks that give the same results.
#include <napi.h>

#include <algorithm>
#include <cstdint>
#include <vector>

namespace {

constexpr int WEIGHT_BITS = 14;
/** The fractional bits that a value keeps between the vertical and the horizontal pass. */
constexpr int FRACTION_BITS = 8;
constexpr int ROW_SHIFT = WEIGHT_BITS - FRACTION_BITS;
constexpr int PIXEL_SHIFT = WEIGHT_BITS + FRACTION_BITS;

/** For each output position along one axis: the first source position, the number of positions, and `stride` weights. */
struct Filter {
  const uint32_t* starts;
  const uint32_t* counts;
  const uint16_t* weights;
  size_t length;
  size_t stride;
};

template <typename T>
Napi::TypedArrayOf<T> typedArray(Napi::Value value, napi_typedarray_type type) {
  if (!value.IsTypedArray() || value.As<Napi::TypedArray>().TypedArrayType() != type)
    throw Napi::TypeError::New(value.Env(), "an image kernel received an array of the wrong type");
  return value.As<Napi::TypedArrayOf<T>>();
}

/** Reads a filter from three arguments, and checks that it stays inside a source axis of `size` positions. */
Filter readFilter(const Napi::CallbackInfo& info, size_t first, size_t size) {
  const auto starts = typedArray<uint32_t>(info[first], napi_uint32_array);
  const auto counts = typedArray<uint32_t>(info[first + 1], napi_uint32_array);
  const auto weights = typedArray<uint16_t>(info[first + 2], napi_uint16_array);
  const size_t length = starts.ElementLength();
  const Filter filter{starts.Data(), counts.Data(), weights.Data(), length, length == 0 ? 0 : weights.ElementLength() / length};
  bool valid = counts.ElementLength() == length;
  for (size_t i = 0; valid && i < length; i++)
    valid = filter.counts[i] <= filter.stride && uint64_t{filter.starts[i]} + filter.counts[i] <= size;
  if (!valid) throw Napi::RangeError::New(info.Env(), "a resampling filter reaches outside the image");
  return filter;
}

/** Filters one row whose first pixel is column `left`. A fixed number of channels lets the compiler keep the sums in registers. */
template <size_t CHANNELS>
void filterRow(const uint16_t* row, size_t left, const Filter& columns, size_t step, uint8_t* into) {
  for (size_t x = 0; x < columns.length; x++, into += step) {
    uint32_t sums[CHANNELS];
    std::fill_n(sums, CHANNELS, 1u << (PIXEL_SHIFT - 1));
    const uint16_t* const weights = columns.weights + x * columns.stride;
    const size_t count = columns.counts[x];
    for (size_t k = 0, at = (columns.starts[x] - left) * step; k < count; k++, at += step) {
#pragma GCC unroll 3
      for (size_t c = 0; c < CHANNELS; c++) sums[c] += uint32_t{weights[k]} * row[at + c];
    }
#pragma GCC unroll 3
    for (size_t c = 0; c < CHANNELS; c++) into[c] = static_cast<uint8_t>(sums[c] >> PIXEL_SHIFT);
  }
}

/** resample(source, width, channels, into, ...rows, ...columns), where each filter is given as starts, counts and weights. */
void resample(const Napi::CallbackInfo& info) {
  const auto source = typedArray<uint8_t>(info[0], napi_uint8_array);
  const size_t width = info[1].As<Napi::Number>().Uint32Value();
  const size_t channels = info[2].As<Napi::Number>().Uint32Value();
  auto into = typedArray<uint8_t>(info[3], napi_uint8_array);
  if (width == 0 || channels == 0) throw Napi::RangeError::New(info.Env(), "cannot resample an empty image");
  const Filter rows = readFilter(info, 4, source.ElementLength() / (width * channels));
  const Filter columns = readFilter(info, 7, width);
  if (into.ElementLength() / channels != rows.length * columns.length)
    throw Napi::RangeError::New(info.Env(), "the output of resample has the wrong size");

  size_t left = width, right = 0;
  for (size_t x = 0; x < columns.length; x++) {
    if (columns.counts[x] == 0) continue;
    left = std::min<size_t>(left, columns.starts[x]);
    right = std::max<size_t>(right, size_t{columns.starts[x]} + columns.counts[x]);
  }
  left = std::min(left, right);
  const size_t span = (right - left) * channels;
  std::vector<uint32_t> sumBuffer(span);
  std::vector<uint16_t> rowBuffer(span + channels);
  uint32_t* const __restrict sums = sumBuffer.data();
  uint16_t* const __restrict row = rowBuffer.data();
  for (size_t y = 0; y < rows.length; y++) {
    std::fill_n(sums, span, 1u << (ROW_SHIFT - 1));
    for (size_t k = 0; k < rows.counts[y]; k++) {
      const uint8_t* const __restrict from = source.Data() + ((rows.starts[y] + k) * width + left) * channels;
      const uint16_t weight = rows.weights[y * rows.stride + k];
      for (size_t i = 0; i < span; i++) sums[i] += uint32_t{weight} * from[i];
    }
    for (size_t i = 0; i < span; i++) row[i] = static_cast<uint16_t>(sums[i] >> ROW_SHIFT);
    uint8_t* const out = into.Data() + y * columns.length * channels;
    if (channels == 3) filterRow<3>(row, left, columns, 3, out);
    else for (size_t c = 0; c < channels; c++) filterRow<1>(row + c, left, columns, channels, out + c);
  }
}

/** lookUp(source, first, step, table, into) sets into[i] to table[source[first + i * step]]. */
void lookUp(const Napi::CallbackInfo& info) {
  const auto source = typedArray<uint8_t>(info[0], napi_uint8_array);
  const size_t first = info[1].As<Napi::Number>().Uint32Value();
  const size_t step = info[2].As<Napi::Number>().Uint32Value();
  const auto table = typedArray<float>(info[3], napi_float32_array);
  auto into = typedArray<float>(info[4], napi_float32_array);
  const size_t count = into.ElementLength();
  if (first >= step || count > source.ElementLength() / step || table.ElementLength() != 256)
    throw Napi::RangeError::New(info.Env(), "lookUp reaches outside its arrays");
  const uint8_t* const from = source.Data() + first;
  const float* const values = table.Data();
  float* const out = into.Data();
#pragma GCC unroll 8
  for (size_t i = 0; i < count; i++) out[i] = values[from[i * step]];
}

Napi::Object init(Napi::Env env, Napi::Object exports) {
  exports.Set("resample", Napi::Function::New(env, resample));
  exports.Set("lookUp", Napi::Function::New(env, lookUp));
  return exports;
}

}  // namespace

NODE_API_MODULE(gradmesh_image, init)
