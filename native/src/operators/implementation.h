// This file has no include guard, because the file of each instruction set includes it once, with TABLE and LANES defined. It must not use
// the C++ standard library: the linker shares such functions between files, which could mix up their instruction sets.
#include <immintrin.h>

#include <cstring>

#include "kernels.h"

#if defined(__clang__)
#define UNROLL _Pragma("clang loop unroll(full)")
#else
#define UNROLL _Pragma("GCC unroll 8")
#endif
#define INLINE inline __attribute__((always_inline))

namespace gradmesh::operators {
namespace {

#include "implementation-vectors.h"
#include "implementation-windows.h"
#include "implementation-normalization.h"
#include "implementation-activations.h"
#include "implementation-attention.h"

}  // namespace

const Kernels TABLE = {
    LANES,
    packWeights, convolve, addWeightGradient, maxPool, maxPoolGradient,
    batchNorm, batchNormGradient, layerNorm, layerNormGradient,
    reluGradient, gelu, geluGradient, attention, attentionGradient,
};

}  // namespace gradmesh::operators
