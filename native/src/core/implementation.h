// This file has no include guard, because the file of each instruction set includes it once, with LEVEL set to its name. It must not use
// the C++ standard library: the linker shares such functions between files, which could mix up their instruction sets.
#include <cstddef>
#include <cstdint>
#include <cstring>

#if defined(__F16C__)
#include <immintrin.h>
#endif

#include "kernels.h"

// Loop iterations are independent, even if two arguments are the same array.
#if defined(__clang__)
#define EACH _Pragma("clang loop vectorize(assume_safety)")
#else
#define EACH _Pragma("GCC ivdep")
#endif

// The vector size of this instruction set, in bytes. GCC generates poor code for wider vectors.
#if defined(__AVX512F__)
#define VECTOR 64
#elif defined(__AVX2__)
#define VECTOR 32
#else
#define VECTOR 16
#endif

// Unrolls a short loop over the vectors of one iteration, so that its counter is a compile-time constant.
#if defined(__clang__)
#define UNROLL _Pragma("clang loop unroll(full)")
#else
#define UNROLL _Pragma("GCC unroll 8")
#endif

// Marks a function that is only fast when it is specialized for its caller's constants.
#define INLINE inline __attribute__((always_inline))

namespace gradmesh {
namespace {

#include "implementation-elementwise.h"
#include "implementation-codecs.h"
#include "implementation-sparse.h"
#include "implementation-updates.h"

}  // namespace

#define NAME_OF(level) #level
#define NAME(level) NAME_OF(level)
#define TABLE_OF(level) level##Kernels
#define TABLE(level) TABLE_OF(level)

const Kernels TABLE(LEVEL) = {
    NAME(LEVEL),
    add, sum, copy, blend, combine, addScaled, scale, average, dot, sumSquares, sumAbs, maxAbs,
    packHalf, unpackHalf, packBfloat, unpackBfloat, packInt8, unpackInt8,
    topK, scatterAdd, encodeThreshold, decodeThreshold, encodeBitmap, decodeBitmap,
    sgd, adagrad, adadelta, rmsprop, adam, lambMoments, lambApply,
};

}  // namespace gradmesh
