#pragma once
// The kernels on flat float32 arrays, compiled once for each instruction set. They all give the same bits as the TypeScript reference
// implementations in native/kernels/, which also document them. Every product, sum, quotient and square root is rounded to float32, and no
// operations are fused. A reduction accumulates float64 values in 16 lanes and combines them in a fixed tree.
#include <cstddef>
#include <cstdint>

namespace gradmesh {

/** The number of elements in a block of 8-bit codes. Each block starts with its own scale. */
constexpr size_t INT8_BLOCK = 4096;

struct Kernels {
  const char* name;

  void (*add)(float* into, const float* from, size_t n);
  /** Sets `into` to x + y. `into` may be x or y. */
  void (*sum)(float* into, const float* x, const float* y, size_t n);
  /** @param uncached - whether to use non-temporal stores, if the processor has them */
  void (*copy)(float* into, const float* from, size_t n, bool uncached);
  void (*blend)(float* into, const float* from, float factor, size_t n);
  void (*combine)(float* into, const float* from, float alpha, float beta, size_t n);
  void (*addScaled)(float* into, const float* from, float factor, size_t n);
  void (*scale)(float* into, float factor, size_t n);
  void (*average)(float* into, const float* const* from, size_t count, size_t n);

  double (*dot)(const float* x, const float* y, size_t n);
  double (*sumSquares)(const float* x, size_t n);
  double (*sumAbs)(const float* x, size_t n);
  float (*maxAbs)(const float* x, size_t n);

  void (*packHalf)(const float* from, uint8_t* into, size_t n);
  void (*unpackHalf)(const uint8_t* from, float* into, size_t n);
  void (*packBfloat)(const float* from, uint8_t* into, size_t n);
  void (*unpackBfloat)(const uint8_t* from, float* into, size_t n);
  void (*packInt8)(const float* from, uint8_t* into, size_t n);
  void (*unpackInt8)(const uint8_t* from, float* into, size_t n);

  /** Selects the k largest magnitudes. `k` must be at most n. */
  void (*topK)(const float* x, size_t n, uint32_t* indices, float* values, size_t k);
  /** @returns whether all indices are below n. If they are not, nothing is written. */
  bool (*scatterAdd)(float* into, size_t n, const uint32_t* indices, const float* values, size_t k);
  /** @returns the number of encoded elements, which is at most `capacity` */
  size_t (*encodeThreshold)(float* residual, size_t n, float threshold, uint32_t* words, size_t capacity);
  bool (*decodeThreshold)(const uint32_t* words, size_t count, float threshold, float* into, size_t n);
  size_t (*encodeBitmap)(float* residual, size_t n, float threshold, uint8_t* bytes);
  void (*decodeBitmap)(const uint8_t* bytes, float threshold, float* into, size_t n);

  /** `form` is an index into SGD_FORMS in native/kernels/updates.ts. Form 0 does not read `v`. */
  void (*sgd)(int form, float* w, const float* g, float* v, const float* scalars, size_t n);
  void (*adagrad)(float* w, const float* g, float* h, const float* scalars, size_t n);
  void (*adadelta)(float* w, const float* g, float* h, float* u, const float* scalars, size_t n);
  /** `b`, the momentum, may be null. */
  void (*rmsprop)(float* w, const float* g, float* h, float* b, const float* scalars, size_t n);
  void (*adam)(float* w, const float* g, float* m, float* v, const float* scalars, size_t n);
  /** `sums` receives Σ w² and Σ u², where u is the update direction. */
  void (*lambMoments)(const float* w, const float* g, float* m, float* v, const float* scalars, double* sums, size_t n);
  void (*lambApply)(float* w, const float* m, const float* v, const float* scalars, size_t n);
};

/** Returns a null-terminated list of the kernels that this build has and this processor can run, from the fastest to the portable ones. */
const Kernels* const* availableKernels();

/** Returns the CRC-32C of `n` bytes, continuing from `crc`, which starts at 0. It uses the processor's CRC instruction if there is one. */
uint32_t checksum(uint32_t crc, const uint8_t* bytes, size_t n);
/** Computes the same checksum with lookup tables. */
uint32_t checksumByTable(uint32_t crc, const uint8_t* bytes, size_t n);

extern const Kernels portableKernels;
#if defined(__x86_64__)
extern const Kernels avx2Kernels;
extern const Kernels avx512Kernels;
#elif defined(__aarch64__)
extern const Kernels neonKernels;
#endif

}  // namespace gradmesh
