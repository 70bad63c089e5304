// Convolution and max pooling. Tensors keep ONNX's layout. Each sample is transposed into a grid that stays in the cache, so a change of
// layout costs no pass over memory.

/** Copies planes into the window's grid. Everything else in the grid is set to `padding`. */
void fillGrid(const Window& w, int planes, const float* x, float padding, float* grid) {
  const int pixels = w.height * w.width;
  if (planes < w.depth || pixels < w.gridHeight * w.gridWidth) {
    const size_t size = roundUp(size_t(w.gridHeight) * w.gridWidth * w.depth, LANES);
    for (size_t i = 0; i < size; i += LANES) store(grid + i, splat(padding));
  }
  transpose(planes, pixels, x, {size_t(pixels)}, grid, {0, w.pixels});
}

/** Transposes planes with one value per window into rows of `stride` floats, and sets the rest of each row to zero. */
void fillResults(int windows, int planes, const float* g, size_t stride, float* results) {
  if (size_t(planes) < stride) memset(results, 0, windows * stride * sizeof(float));
  transpose(planes, windows, g, {size_t(windows)}, results, {stride});
}

void packWeights(const Window& w, int outputs, bool flipped, const float* weights, float* packed) {
  const size_t taps = w.kernelHeight * w.kernelWidth, elements = taps * w.depth;
  if (outputs % PANEL != 0) memset(packed, 0, elements * roundUp(outputs, PANEL) * sizeof(float));
  for (size_t o = 0; o < size_t(outputs); o++) {
    float* const column = packed + o / PANEL * elements * PANEL + o % PANEL;
    for (size_t c = 0; c < size_t(w.depth); c++) {
      const float* const kernel = weights + (flipped ? c * outputs + o : o * w.depth + c) * taps;
      for (size_t tap = 0; tap < taps; tap++) column[(tap * w.depth + c) * PANEL] = kernel[flipped ? taps - 1 - tap : tap];
    }
  }
}

void convolve(const Window& w, int outputs, const float* x, const float* packed, const float* bias, float* y, float* grid, float* results) {
  const int windows = w.outputHeight * w.outputWidth;
  const size_t stride = roundUp(outputs, LANES);
  fillGrid(w, w.depth, x, 0, grid);
  // One row of a window is contiguous in the grid.
  Product product{windows, outputs, w.kernelWidth * w.depth, grid, {0, w.windows}, 1, packed, PANEL, results, stride};
  product.segments = w.kernelHeight;
  product.segmentStep = size_t(w.gridWidth) * w.depth;
  product.panelStep = size_t(product.segments) * product.length * PANEL;
  if (bias != nullptr) {
    eachVector(outputs, VISITOR(o, count) {
      const Vector value = load(bias + o, count);
      for (int i = 0; i < windows; i++) store(results + i * stride + o, value);
    });
    product.add = true;
  }
  multiply(product);
  transpose(windows, outputs, results, {stride}, y, {size_t(windows)});
}

void addWeightGradient(const Window& w, int outputs, const float* x, const float* g, float* sums, float* grid, float* results) {
  const size_t stride = roundUp(outputs, LANES), rowStep = size_t(w.strideY) * w.gridWidth * w.depth;
  fillGrid(w, w.depth, x, 0, grid);
  fillResults(w.outputHeight * w.outputWidth, outputs, g, stride, results);
  // The sum runs over the windows. Bands of about 128 windows keep both factors in the first-level cache.
  const int band = (127 + w.outputWidth) / w.outputWidth, elements = w.kernelHeight * w.kernelWidth * w.depth;
  for (int row = 0; row < w.outputHeight; row += band) {
    const float* const b = results + row * w.outputWidth * stride;
    Product product{elements, outputs, w.outputWidth, grid + row * rowStep, {0, w.elements}, size_t(w.strideX) * w.depth, b, stride, sums, stride};
    product.add = true;
    product.segments = smaller(band, w.outputHeight - row);
    product.segmentStep = rowStep;
    multiply(product);
  }
}

using Planes = float __attribute__((vector_size(POOLED_PLANES * 4), may_alias));
using Taps = int32_t __attribute__((vector_size(POOLED_PLANES * 4)));

void maxPool(const Window& w, int planes, const float* x, float* y, uint8_t* taps, float* grid, float* results) {
  const int windows = w.outputHeight * w.outputWidth, area = w.kernelHeight * w.kernelWidth;
  fillGrid(w, planes, x, MINUS_INFINITY, grid);
  for (int i = 0; i < windows; i++) {
    const float* const window = grid + w.windows[i];
    Planes maximum = *reinterpret_cast<const Planes*>(window);
    Taps best = {};
    for (int tap = 1; tap < area; tap++) {
      // As in PyTorch, the first maximum wins and a NaN is passed on.
      const Planes value = *reinterpret_cast<const Planes*>(window + w.elements[tap * POOLED_PLANES]);
      const Taps better = (value > maximum) | (value != value);
      maximum = better ? value : maximum;
      best = better ? Taps{} + tap : best;
    }
    reinterpret_cast<Planes*>(results)[i] = maximum;
    const __m128i shorts = _mm_packs_epi32(_mm256_castsi256_si128((__m256i)best), _mm256_extracti128_si256((__m256i)best, 1));
    const int64_t bytes = _mm_cvtsi128_si64(_mm_packus_epi16(shorts, shorts));
    if (planes == POOLED_PLANES) memcpy(taps + i * POOLED_PLANES, &bytes, POOLED_PLANES);
    else memcpy(taps + i * planes, &bytes, planes);
  }
  transpose(windows, planes, results, {POOLED_PLANES}, y, {size_t(windows)});
}

void maxPoolGradient(const Window& w, int planes, const float* g, const uint8_t* taps, float* dx, float* grid, float* results) {
  const int windows = w.outputHeight * w.outputWidth, area = w.kernelHeight * w.kernelWidth, pixels = w.height * w.width;
  fillResults(windows, planes, g, POOLED_PLANES, results);
  memset(grid, 0, size_t(w.gridHeight) * w.gridWidth * sizeof(Planes));
  for (int i = 0; i < windows; i++) {
    int64_t bytes = 0;
    if (planes == POOLED_PLANES) memcpy(&bytes, taps + i * POOLED_PLANES, POOLED_PLANES);
    else memcpy(&bytes, taps + i * planes, planes);
    const Taps best = (Taps)_mm256_cvtepu8_epi32(_mm_cvtsi64_si128(bytes));
    const Planes gradient = reinterpret_cast<const Planes*>(results)[i];
    float* const window = grid + w.windows[i];
    for (int tap = 0; tap < area; tap++) *reinterpret_cast<Planes*>(window + w.elements[tap * POOLED_PLANES]) += best == tap ? gradient : Planes{};
  }
  transpose(pixels, planes, grid, {0, w.pixels}, dx, {size_t(pixels)});
}
