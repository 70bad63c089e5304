#ifndef GRADMESH_CORE_LOWER_HALVES_H
#define GRADMESH_CORE_LOWER_HALVES_H
// A lossless code for the lower 16 bits of float32 values. They are empty in a bfloat16, and end in zeros in a sum of a few.
#include <cstddef>
#include <cstdint>

namespace gradmesh {

/** Half of a float32, at any address. */
using FloatHalf = uint16_t __attribute__((aligned(1), may_alias));

/**
 * @param trimsEach - whether each half may have a length of its own, which takes more time than one length for a block
 * @param into - has room for 3 bytes for each half, and 16 more
 * @returns the end of the code
 */
uint8_t* encodeLowerHalves(const FloatHalf* halves, size_t count, bool trimsEach, uint8_t* into);

/** @returns false if [from, end) does not begin with the code of `count` halves */
bool decodeLowerHalves(const uint8_t* from, const uint8_t* end, FloatHalf* halves, size_t count);

}  // namespace gradmesh
#endif  // GRADMESH_CORE_LOWER_HALVES_H
