// Checks the shapes of each operator's inputs and divides its work into tasks.
#include "operators.h"

#include <algorithm>
#include <atomic>
#include <cstring>
#include <stdexcept>

namespace gradmesh::operators {

namespace {

/** An elementwise task covers this many floats. */
constexpr size_t TASK_FLOATS = 1 << 14;
/** Offsets within a sample are 32-bit integers. */
constexpr int64_t MAX_EXTENT = 1 << 30;

void require(bool condition, const char* problem) {
  if (!condition) throw std::invalid_argument(problem);
}

size_t sizeOf(const Shape& shape, size_t from = 0, size_t dropped = 0) {
  size_t size = 1;
  for (size_t i = from; i + dropped < shape.size(); i++) size *= shape[i];
  return size;
}

float* floatOutput(const Call& call, size_t index, const Shape& shape) { return static_cast<float*>(call.output(index, shape)); }

/** Memory that is aligned to a cache line and is kept for the next operator. */
class Scratch {
 public:
  float* floats(size_t count) {
    const size_t lines = roundUp(count, PADDING) / PADDING;
    if (lines > lines_.size()) lines_ = std::vector<Line>(lines);
    return reinterpret_cast<float*>(lines_.data());
  }

 private:
  struct alignas(64) Line {
    float values[PADDING];
  };
  std::vector<Line> lines_;
};

/** The first belongs to the task that a thread is running. The second belongs to the operator that it has called, whose tasks share it. */
thread_local Scratch taskScratch, operatorScratch;

/**
 * Computes a sum of arrays over `count` items. The items are divided into parts with a partial sum each, and those are added in order.
 *
 * @param add - adds the items from `first` to `end` to a partial sum
 */
const float* sumInParts(const Call& call, size_t count, size_t size, const std::function<void(size_t first, size_t end, float* sum)>& add) {
  // More parts can use more threads, but each costs a pass over its array.
  const size_t stride = roundUp(std::max<size_t>(size, 1), PADDING);
  const size_t parts = std::clamp<size_t>(count, 1, std::clamp<size_t>((1 << 19) / stride, 8, 64));
  float* const sums = operatorScratch.floats(parts * stride);
  call.parallel(parts, [&](size_t part) {
    std::fill_n(sums + part * stride, stride, 0.0f);
    add(count * part / parts, count * (part + 1) / parts, sums + part * stride);
  });
  for (size_t part = 1; part < parts; part++) {
    const float* const partial = sums + part * stride;
    for (size_t i = 0; i < size; i++) sums[i] += partial[i];
  }
  return sums;
}

/** A Window with the memory of its tables. */
class PlannedWindow : public Window {
 public:
  PlannedWindow(const Attributes& a, const Shape& image, int64_t channels) {
    require(image.size() == 4 && image[2] > 0 && image[3] > 0 && channels > 0, "the input must be a batch of images");
    for (const Shape* pair : {&a.kernel, &a.strides, &a.pads, &a.output}) {
      const int64_t least = pair == &a.pads ? 0 : 1;
      require(pair->size() == 2 && std::min((*pair)[0], (*pair)[1]) >= least, "a window needs a kernel, strides, pads and an output size");
      require(std::max((*pair)[0], (*pair)[1]) < MAX_EXTENT, "the window is too large");
    }
    const auto extent = [&](int i) { return std::max(a.pads[i] + image[2 + i], (a.output[i] - 1) * a.strides[i] + a.kernel[i]); };
    require(double(extent(0)) * double(extent(1)) * double(channels) < MAX_EXTENT, "the image is too large");
    height = image[2], width = image[3], depth = channels;
    kernelHeight = a.kernel[0], kernelWidth = a.kernel[1], strideY = a.strides[0], strideX = a.strides[1];
    outputHeight = a.output[0], outputWidth = a.output[1], gridHeight = extent(0), gridWidth = extent(1);
    tables_.reserve(size_t(height) * width + windowCount() + elementCount());
    pixels = table(height, width, [&](int y, int x) { return ((y + a.pads[0]) * gridWidth + x + a.pads[1]) * depth; });
    windows = table(outputHeight, outputWidth, [&](int y, int x) { return (y * strideY * gridWidth + x * strideX) * depth; });
    elements = table(kernelHeight, kernelWidth * depth, [&](int y, int x) { return y * gridWidth * depth + x; });
  }
  PlannedWindow(const PlannedWindow&) = delete;

  size_t windowCount() const { return size_t(outputHeight) * outputWidth; }
  size_t elementCount() const { return size_t(kernelHeight) * kernelWidth * depth; }
  Shape outputShape(int64_t samples, int64_t channels) const { return {samples, channels, outputHeight, outputWidth}; }

  /** Returns this thread's memory for a grid and for `outputs` results per window. */
  std::pair<float*, float*> scratch(size_t outputs) const {
    const size_t grid = roundUp(size_t(gridHeight) * gridWidth * depth, PADDING);
    float* const memory = taskScratch.floats(grid + windowCount() * roundUp(outputs, PADDING));
    return {memory, memory + grid};
  }

 private:
  template <typename Offset>
  const int* table(int rows, int columns, Offset offset) {
    const size_t start = tables_.size();
    for (int y = 0; y < rows; y++) {
      for (int x = 0; x < columns; x++) tables_.push_back(offset(y, x));
    }
    return tables_.data() + start;
  }

  std::vector<int> tables_;
};

int64_t channelsOf(const Input& x) {
  require(x.shape.size() >= 2, "the input must have samples and channels");
  return x.shape[1];
}

/** Returns an input with one value per channel, or null if it is optional and absent. */
const float* vectorInput(const Call& call, size_t index, int64_t length) {
  if (index >= call.inputs.size()) return nullptr;
  require(call.inputs[index].shape == Shape{length}, "a vector does not match the input's channels");
  return call.inputs[index].floats();
}

void conv(const Call& call) {
  const Input &x = call.inputs[0], &weights = call.inputs[1];
  const PlannedWindow w(call.attributes, x.shape, channelsOf(x));
  const bool flipped = call.attributes.flipped != 0;
  const int64_t outputs = weights.shape.size() == 4 ? weights.shape[flipped ? 1 : 0] : 0;
  const Shape expected = {flipped ? w.depth : outputs, flipped ? outputs : w.depth, w.kernelHeight, w.kernelWidth};
  require(outputs > 0 && outputs < MAX_EXTENT && weights.shape == expected, "the weights do not match the input");
  const float* const bias = vectorInput(call, 2, outputs);
  float* const y = floatOutput(call, 0, w.outputShape(x.shape[0], outputs));
  float* const packed = operatorScratch.floats(w.elementCount() * roundUp(outputs, 2 * PADDING));
  call.kernels.packWeights(w, outputs, flipped, weights.floats(), packed);
  call.parallel(x.shape[0], [&](size_t n) {
    const auto [grid, results] = w.scratch(outputs);
    call.kernels.convolve(w, outputs, x.floats() + n * sizeOf(x.shape, 1), packed, bias, y + n * outputs * w.windowCount(), grid, results);
  });
}

void convWeightGradient(const Call& call) {
  const Input &g = call.inputs[0], &x = call.inputs[1];
  const PlannedWindow w(call.attributes, x.shape, channelsOf(x));
  const int64_t outputs = channelsOf(g);
  require(outputs > 0 && outputs < MAX_EXTENT && g.shape == w.outputShape(x.shape[0], outputs), "the gradient does not match the input");
  float* dw = floatOutput(call, 0, {outputs, w.depth, w.kernelHeight, w.kernelWidth});
  const size_t stride = roundUp(outputs, call.kernels.lanes), taps = w.elementCount() / w.depth;
  const float* const sums = sumInParts(call, x.shape[0], w.elementCount() * stride, [&](size_t first, size_t end, float* sum) {
    const auto [grid, results] = w.scratch(outputs);
    for (size_t n = first; n < end; n++) {
      call.kernels.addWeightGradient(w, outputs, x.floats() + n * sizeOf(x.shape, 1), g.floats() + n * sizeOf(g.shape, 1), sum, grid, results);
    }
  });
  for (int64_t o = 0; o < outputs; o++) {
    for (int c = 0; c < w.depth; c++) {
      for (size_t tap = 0; tap < taps; tap++) *dw++ = sums[(tap * w.depth + c) * stride + o];
    }
  }
}

/** Calls `visit(first plane, planes, grid, results)` for each group of the planes of `x`. */
void eachPlaneGroup(const Call& call, const PlannedWindow& w, const Shape& x, const std::function<void(size_t, int, float*, float*)>& visit) {
  require(size_t(w.kernelHeight) * w.kernelWidth <= 256, "a pooling window may have at most 256 elements");
  const size_t planes = sizeOf(x, 0, 2);
  call.parallel(roundUp(planes, POOLED_PLANES) / POOLED_PLANES, [&](size_t group) {
    const auto [grid, results] = w.scratch(POOLED_PLANES);
    const size_t first = group * POOLED_PLANES;
    visit(first, std::min<size_t>(POOLED_PLANES, planes - first), grid, results);
  });
}

void maxPool(const Call& call) {
  const Input& x = call.inputs[0];
  const PlannedWindow w(call.attributes, x.shape, POOLED_PLANES);
  const Shape shape = w.outputShape(x.shape[0], x.shape[1]);
  float* const y = floatOutput(call, 0, shape);
  auto* const taps = static_cast<uint8_t*>(call.output(1, shape));
  eachPlaneGroup(call, w, x.shape, [&](size_t first, int planes, float* grid, float* results) {
    const size_t at = first * w.windowCount();
    call.kernels.maxPool(w, planes, x.floats() + first * sizeOf(x.shape, 2), y + at, taps + at, grid, results);
  });
}

void maxPoolGradient(const Call& call) {
  const Input &g = call.inputs[0], &taps = call.inputs[1];
  const Shape& image = call.attributes.image;
  require(g.shape.size() == 4 && image.size() == 2, "the gradient must be a batch of images");
  const Shape shape = {g.shape[0], g.shape[1], image[0], image[1]};
  const PlannedWindow w(call.attributes, shape, POOLED_PLANES);
  require(g.shape == w.outputShape(shape[0], shape[1]) && taps.shape == g.shape, "the gradient does not match the windows");
  float* const dx = floatOutput(call, 0, shape);
  eachPlaneGroup(call, w, shape, [&](size_t first, int planes, float* grid, float* results) {
    const size_t at = first * w.windowCount();
    const uint8_t* const positions = static_cast<const uint8_t*>(taps.data) + at;
    call.kernels.maxPoolGradient(w, planes, g.floats() + at, positions, dx + first * sizeOf(shape, 2), grid, results);
  });
}

Channel channelOf(const Shape& x) { return {size_t(x[0]), sizeOf(x, 2), sizeOf(x, 1)}; }

void batchNorm(const Call& call) {
  const Input& x = call.inputs[0];
  const int64_t channels = channelsOf(x);
  const float *const scale = vectorInput(call, 1, channels), *const bias = vectorInput(call, 2, channels);
  float *const y = floatOutput(call, 0, x.shape), *const mean = floatOutput(call, 1, {channels});
  float* const variance = floatOutput(call, 2, {channels});
  const Channel channel = channelOf(x.shape);
  call.parallel(channels, [&](size_t c) {
    const size_t at = c * channel.length;
    call.kernels.batchNorm(channel, scale[c], bias[c], call.attributes.epsilon, x.floats() + at, y + at, mean + c, variance + c);
  });
}

/** Returns the second input, after checking that the first one is its gradient. */
const Input& differentiated(const Call& call) {
  require(call.inputs[0].shape == call.inputs[1].shape, "the gradient does not match the input");
  return call.inputs[1];
}

void batchNormGradient(const Call& call) {
  const Input &g = call.inputs[0], &x = differentiated(call);
  const int64_t channels = channelsOf(x);
  const float *const scale = vectorInput(call, 2, channels), *const mean = vectorInput(call, 3, channels);
  const float* const variance = vectorInput(call, 4, channels);
  float *const dx = floatOutput(call, 0, x.shape), *const dScale = floatOutput(call, 1, {channels});
  float* const dBias = floatOutput(call, 2, {channels});
  const Channel channel = channelOf(x.shape);
  call.parallel(channels, [&](size_t c) {
    const size_t at = c * channel.length;
    call.kernels.batchNormGradient(channel, scale[c], mean[c], variance[c], call.attributes.epsilon, g.floats() + at, x.floats() + at, dx + at,
                                   dScale + c, dBias + c);
  });
}

/** Calls `visit(first, count)` for blocks of up to `block` of `total` items. */
void eachBlock(const Call& call, size_t total, size_t block, const std::function<void(size_t, size_t)>& visit) {
  call.parallel(roundUp(total, block) / block, [&](size_t i) { visit(i * block, std::min(block, total - i * block)); });
}

int64_t rowLength(const Input& x) {
  require(!x.shape.empty() && x.shape.back() > 0, "the input must have rows");
  return x.shape.back();
}

void layerNorm(const Call& call) {
  const Input& x = call.inputs[0];
  const int64_t length = rowLength(x);
  const float *const scale = vectorInput(call, 1, length), *const bias = vectorInput(call, 2, length);
  float* const y = floatOutput(call, 0, x.shape);
  eachBlock(call, sizeOf(x.shape, 0, 1), TASK_FLOATS / length + 1, [&](size_t first, size_t rows) {
    call.kernels.layerNorm(rows, length, call.attributes.epsilon, x.floats() + first * length, scale, bias, y + first * length);
  });
}

void layerNormGradient(const Call& call) {
  const Input &g = call.inputs[0], &x = differentiated(call);
  const int64_t length = rowLength(x);
  const float* const scale = vectorInput(call, 2, length);
  float* const dx = floatOutput(call, 0, x.shape);
  const float* const sums = sumInParts(call, sizeOf(x.shape, 0, 1), 2 * length, [&](size_t first, size_t end, float* sum) {
    const size_t at = first * length;
    call.kernels.layerNormGradient(end - first, length, call.attributes.epsilon, g.floats() + at, x.floats() + at, scale, dx + at, sum, sum + length);
  });
  std::copy_n(sums, length, floatOutput(call, 1, {length}));
  std::copy_n(sums + length, length, floatOutput(call, 2, {length}));
}

void gatherGradient(const Call& call) {
  const Input &g = call.inputs[0], &table = call.inputs[1], &indices = call.inputs[2];
  require(!table.shape.empty(), "the table must have rows");
  const int64_t rows = table.shape[0];
  const size_t width = sizeOf(table.shape, 1), count = sizeOf(indices.shape);
  const auto* const wanted = static_cast<const int64_t*>(indices.data);
  require(sizeOf(g.shape) == count * width, "the gradient does not match the indices");
  require(std::all_of(wanted, wanted + count, [=](int64_t row) { return row >= -rows && row < rows; }), "an index is out of range");
  float* const dTable = floatOutput(call, 0, table.shape);
  // Each task owns a range of rows, and adds their gradients in the order of the indices.
  eachBlock(call, rows, std::max<size_t>(rows / 64, TASK_FLOATS / (width + 1)) + 1, [&](size_t first, size_t owned) {
    std::fill_n(dTable + first * width, owned * width, 0.0f);
    for (size_t i = 0; i < count; i++) {
      const size_t row = wanted[i] < 0 ? wanted[i] + rows : wanted[i];
      if (row < first || row >= first + owned) continue;
      for (size_t j = 0; j < width; j++) dTable[row * width + j] += g.floats()[i * width + j];
    }
  });
}

void reluGradient(const Call& call) {
  const Input &g = call.inputs[0], &y = differentiated(call);
  float* const dx = floatOutput(call, 0, y.shape);
  eachBlock(call, sizeOf(y.shape), TASK_FLOATS,
            [&](size_t at, size_t count) { call.kernels.reluGradient(count, g.floats() + at, y.floats() + at, dx + at); });
}

void gelu(const Call& call) {
  const Input& x = call.inputs[0];
  float* const y = floatOutput(call, 0, x.shape);
  eachBlock(call, sizeOf(x.shape), TASK_FLOATS,
            [&](size_t at, size_t count) { call.kernels.gelu(count, call.attributes.tanh != 0, x.floats() + at, y + at); });
}

void geluGradient(const Call& call) {
  const Input &g = call.inputs[0], &x = differentiated(call);
  float* const dx = floatOutput(call, 0, x.shape);
  eachBlock(call, sizeOf(x.shape), TASK_FLOATS,
            [&](size_t at, size_t count) { call.kernels.geluGradient(count, call.attributes.tanh != 0, g.floats() + at, x.floats() + at, dx + at); });
}

/** The heads of an attention operator, whose inputs from `first` on are the queries, the keys, the values and an optional mask. */
class Heads {
 public:
  Heads(const Call& call, size_t first) : q(call.inputs[first]), k(call.inputs[first + 1]), v(call.inputs[first + 2]) {
    const size_t rank = q.shape.size();
    require(rank >= 2 && v.shape.size() == rank, "the queries and the values must be matrices of the same rank");
    const int64_t queries = q.shape[rank - 2], size = q.shape[rank - 1], keys = v.shape[rank - 2], valueSize = v.shape[rank - 1];
    require(std::min({size, keys, valueSize}) > 0 && std::max({queries, size, keys, valueSize}) < MAX_EXTENT, "a head has an invalid size");
    const bool transposed = call.attributes.transposed != 0;
    require(k.shape == (transposed ? shapeOf(size, keys) : shapeOf(keys, size)) && v.shape == shapeOf(keys, valueSize),
            "the keys and the values do not match the queries");
    first_ = {int(queries), int(keys), int(size), int(valueSize), transposed, call.attributes.guarded != 0, call.attributes.scale,
              q.floats(), k.floats(), v.floats(), nullptr, 0};
    if (call.inputs.size() <= first + 3) return;
    const Input& mask = call.inputs[first + 3];
    require(!mask.shape.empty() && mask.shape.size() <= rank && mask.shape.back() == keys, "the mask does not match the keys");
    maskShape_.assign(rank - mask.shape.size(), 1);
    maskShape_.insert(maskShape_.end(), mask.shape.begin(), mask.shape.end());
    for (size_t i = 0; i + 1 < rank; i++) require(maskShape_[i] == 1 || maskShape_[i] == q.shape[i], "the mask does not match the queries");
    first_.mask = mask.floats();
    first_.maskStride = maskShape_[rank - 2] == 1 ? 0 : keys;
  }

  size_t count() const { return sizeOf(q.shape, 0, 2); }
  Shape outputShape() const { return shapeOf(first_.queries, first_.valueSize); }

  Head operator[](size_t index) const {
    Head head = first_;
    head.q += index * head.queries * head.size;
    head.k += index * head.keys * head.size;
    head.v += index * head.keys * head.valueSize;
    for (int axis = int(maskShape_.size()) - 3; axis >= 0; index /= q.shape[axis--]) {
      if (maskShape_[axis] != 1) head.mask += index % q.shape[axis] * sizeOf(maskShape_, axis + 1);
    }
    return head;
  }

  const Input &q, &k, &v;

 private:
  Shape shapeOf(int64_t rows, int64_t columns) const {
    Shape shape(q.shape.begin(), q.shape.end() - 2);
    shape.insert(shape.end(), {rows, columns});
    return shape;
  }

  Head first_;
  Shape maskShape_;
};

void attention(const Call& call) {
  const Heads heads(call, 0);
  float* const y = floatOutput(call, 0, heads.outputShape());
  call.parallel(heads.count(), [&](size_t i) {
    const Head head = heads[i];
    call.kernels.attention(head, y + i * head.queries * head.valueSize, taskScratch.floats(attentionScratch(head)));
  });
}

void attentionGradient(const Call& call) {
  const Input& g = call.inputs[0];
  const Heads heads(call, 1);
  require(g.shape == heads.outputShape(), "the gradient does not match the queries and the values");
  float *const dq = floatOutput(call, 0, heads.q.shape), *const dk = floatOutput(call, 1, heads.k.shape);
  float* const dv = floatOutput(call, 2, heads.v.shape);
  call.parallel(heads.count(), [&](size_t i) {
    const Head head = heads[i];
    const size_t queries = i * head.queries, keys = i * head.keys;
    call.kernels.attentionGradient(head, g.floats() + queries * head.valueSize, dq + queries * head.size, dk + keys * head.size,
                                   dv + keys * head.valueSize, taskScratch.floats(attentionScratch(head)));
  });
}

std::atomic<const Kernels*> selected{nullptr};

}  // namespace

const std::vector<Operator>& allOperators() {
  static const std::vector<Operator> all = {
      {"Conv", "ffo", "f", conv},
      {"ConvWeightGradient", "ff", "f", convWeightGradient},
      {"MaxPool", "f", "fb", maxPool},
      {"MaxPoolGradient", "fb", "f", maxPoolGradient},
      {"BatchNorm", "fff", "fff", batchNorm},
      {"BatchNormGradient", "fffff", "fff", batchNormGradient},
      {"LayerNorm", "ffo", "f", layerNorm},
      {"LayerNormGradient", "fff", "fff", layerNormGradient},
      {"GatherGradient", "ffl", "f", gatherGradient},
      {"ReluGradient", "ff", "f", reluGradient},
      {"Gelu", "f", "f", gelu},
      {"GeluGradient", "ff", "f", geluGradient},
      {"Attention", "fffo", "f", attention},
      {"AttentionGradient", "ffffo", "fff", attentionGradient},
  };
  return all;
}

bool selectKernels(const char* level) {
  __builtin_cpu_init();
  const bool avx2 = __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma");
  const bool avx512 = avx2 && __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512vl") && __builtin_cpu_supports("avx512dq");
  if (avx512 && std::strcmp(level, "avx512") == 0) selected = &avx512Kernels;
  else if (avx2 && std::strcmp(level, "avx2") == 0) selected = &avx2Kernels;
  else return false;
  return true;
}

const Kernels* selectedKernels() { return selected; }

}  // namespace gradmesh::operators
