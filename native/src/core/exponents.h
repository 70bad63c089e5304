#ifndef GRADMESH_CORE_EXPONENTS_H
#define GRADMESH_CORE_EXPONENTS_H
// A lossless code for float32 and bfloat16. The exponents of neighboring gradients are close, so almost all of them fit into four bits.
//
// Each block of values has their signs and mantissas, its largest exponent, and a four-bit code for each exponent: its distance from the
// largest, a code for zero, or an escape. The escaped exponents follow as whole bytes.
#include <cstddef>
#include <cstdint>

namespace gradmesh {

/**
 * @param bytes - the size of `values` and of `coded`, a multiple of 4
 * @param width - the bytes of a value, 4 or 2
 * @returns the size of the code, a multiple of 4. If that is `bytes`, the code would save nothing, and `coded` is undefined.
 */
size_t encodeExponents(const uint8_t* values, size_t bytes, size_t width, uint8_t* coded);

/** @returns false if the code is too short for `bytes` of values */
bool decodeExponents(const uint8_t* coded, size_t codedBytes, size_t width, uint8_t* values, size_t bytes);

}  // namespace gradmesh
#endif  // GRADMESH_CORE_EXPONENTS_H
