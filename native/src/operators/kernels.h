// The kernels of the fused CPU operators. Each call computes one task of an operator, such as one sample or one channel, and touches only
// that task's results. operators.cc divides the work by shape and never by the number of threads, so threads do not change any result.
#pragma once
#include <cstddef>
#include <cstdint>

namespace gradmesh::operators {

/** Rows of scratch memory are padded to a multiple of this many floats, which is a whole number of vectors in every instruction set. */
constexpr int PADDING = 16;
/** Max pooling handles this many planes at once. */
constexpr int POOLED_PLANES = 8;
/** Attention handles this many queries at once. It is a multiple of the rows of a tile in every instruction set. */
constexpr int QUERY_BLOCK = 96;

/** A window that slides over an image. The image is copied into a grid with room for its padding, with the channels of a pixel adjacent. */
struct Window {
  int height, width, kernelHeight, kernelWidth, outputHeight, outputWidth, strideY, strideX, gridHeight, gridWidth;
  /** The floats per pixel of the grid. */
  int depth;
  /** The offset in the grid of each pixel of the image, and of each window's first pixel. */
  const int *pixels, *windows;
  /** The offset of each element of a window from the window's start, ordered by row, column and channel. */
  const int* elements;
};

/** The matrices of one attention head. */
struct Head {
  int queries, keys, size, valueSize;
  /** Whether `k` is [size, keys] instead of [keys, size]. */
  bool transposed;
  /** Whether a query whose weights are NaN, because all its keys are masked, gets weights of zero instead. */
  bool guarded;
  float scale;
  const float *q, *k, *v;
  /** It is added to the scaled scores, and may be null. Its rows are `maskStride` floats apart. */
  const float* mask;
  size_t maskStride;
};

/** One channel of a batch: `count` runs of `length` floats that are `stride` floats apart. */
struct Channel {
  size_t count, length, stride;
};

struct Kernels {
  /** The floats per vector. */
  int lanes;
  /**
   * Arranges weights [outputs, channels, h, w] for `convolve`, in as many floats as they would have with `outputs` padded to twice
   * PADDING. If `flipped`, they are [channels, outputs, h, w] and the kernel is rotated by 180 degrees.
   */
  void (*packWeights)(const Window&, int outputs, bool flipped, const float* weights, float* packed);
  /** Convolves one sample. `grid` holds the window's grid and `results` one padded row per window. `bias` may be null. */
  void (*convolve)(const Window&, int outputs, const float* x, const float* packed, const float* bias, float* y, float* grid, float* results);
  /** Adds one sample's weight gradient to `sums`, which has a row of `outputs` floats, padded to whole vectors, per element of a window. */
  void (*addWeightGradient)(const Window&, int outputs, const float* x, const float* g, float* sums, float* grid, float* results);
  /** Pools up to POOLED_PLANES planes. `taps` receives the position of each maximum in its window, as [windows, planes]. */
  void (*maxPool)(const Window&, int planes, const float* x, float* y, uint8_t* taps, float* grid, float* results);
  void (*maxPoolGradient)(const Window&, int planes, const float* g, const uint8_t* taps, float* dx, float* grid, float* results);
  void (*batchNorm)(const Channel&, float scale, float bias, float epsilon, const float* x, float* y, float* mean, float* variance);
  void (*batchNormGradient)(const Channel&, float scale, float mean, float variance, float epsilon, const float* g, const float* x, float* dx,
                            float* dScale, float* dBias);
  /** `bias` may be null. */
  void (*layerNorm)(size_t rows, size_t length, float epsilon, const float* x, const float* scale, const float* bias, float* y);
  /** It adds to `dScale` and `dBias`. */
  void (*layerNormGradient)(size_t rows, size_t length, float epsilon, const float* g, const float* x, const float* scale, float* dx,
                            float* dScale, float* dBias);
  void (*reluGradient)(size_t count, const float* g, const float* y, float* dx);
  void (*gelu)(size_t count, bool tanh, const float* x, float* y);
  void (*geluGradient)(size_t count, bool tanh, const float* g, const float* x, float* dx);
  /** `scratch` holds `attentionScratch` floats. */
  void (*attention)(const Head&, float* y, float* scratch);
  void (*attentionGradient)(const Head&, const float* g, float* dq, float* dk, float* dv, float* scratch);
};

extern const Kernels avx2Kernels, avx512Kernels;

// These functions are static, so that the linker never shares one between instruction sets.
static constexpr size_t roundUp(size_t count, size_t multiple) { return (count + multiple - 1) / multiple * multiple; }

/** An upper bound for the scratch memory of both attention kernels, in floats. */
static constexpr size_t attentionScratch(const Head& head) {
  const size_t keys = roundUp(head.keys, PADDING), sizes = roundUp(head.size, PADDING) + roundUp(head.valueSize, PADDING);
  return 3 * keys * sizes + 2 * QUERY_BLOCK * (keys + sizes);
}

}  // namespace gradmesh::operators
