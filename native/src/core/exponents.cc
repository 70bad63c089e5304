#include "exponents.h"

#include <algorithm>
#include <cstring>

namespace gradmesh {

namespace {

/** A block is shorter than most rows, because those of an embedding differ widely in scale. */
constexpr size_t BLOCK = 128;
constexpr uint8_t ZERO = 14, ESCAPE = 15;

/** Half of a float32, or a bfloat16, at any address. The last half of a value has its sign and its exponent. */
using Half = uint16_t __attribute__((aligned(1), may_alias));

/** Returns the size of a block without its escaped exponents. */
size_t fixedBytes(size_t count, size_t width) { return count * (width - 1) + 1 + (count + 1) / 2; }

size_t nextEscape(const uint8_t* codes, size_t from, size_t count) {
  const auto* found = static_cast<const uint8_t*>(std::memchr(codes + from, ESCAPE, count - from));
  return found == nullptr ? count : static_cast<size_t>(found - codes);
}

/** @returns the end of the block's code, or nullptr if that would be beyond `end` */
template <size_t HALVES>
uint8_t* encodeBlock(const Half* values, size_t count, uint8_t* into, const uint8_t* end) {
  if (static_cast<size_t>(end - into) < fixedBytes(count, 2 * HALVES)) return nullptr;
  uint8_t exponents[BLOCK], codes[BLOCK + 1] = {};
  uint8_t largest = 0;
  for (size_t i = 0; i < count; i++) {
    const uint16_t high = values[HALVES * i + HALVES - 1];
    into[i] = static_cast<uint8_t>((high >> 8 & 0x80) | (high & 0x7f));
    if constexpr (HALVES == 2) reinterpret_cast<Half*>(into + count)[i] = values[2 * i];
    exponents[i] = static_cast<uint8_t>(high >> 7);
    largest = exponents[i] > largest ? exponents[i] : largest;
  }
  into += count * (2 * HALVES - 1);
  *into++ = largest;
  for (size_t i = 0; i < count; i++) {
    const auto distance = static_cast<uint8_t>(largest - exponents[i]);
    const uint8_t far = exponents[i] == 0 ? ZERO : ESCAPE;
    codes[i] = distance < ZERO ? distance : far;
  }
  const size_t pairs = (count + 1) / 2;
  for (size_t i = 0; i < pairs; i++) into[i] = static_cast<uint8_t>(codes[i] | codes[pairs + i] << 4);
  into += pairs;
  for (size_t i = nextEscape(codes, 0, count); i < count; i = nextEscape(codes, i + 1, count)) {
    if (into == end) return nullptr;
    *into++ = exponents[i];
  }
  return into;
}

/** @returns the end of the block's code, or nullptr if that would be beyond `end` */
template <size_t HALVES>
const uint8_t* decodeBlock(const uint8_t* block, const uint8_t* end, Half* values, size_t count) {
  if (static_cast<size_t>(end - block) < fixedBytes(count, 2 * HALVES)) return nullptr;
  uint8_t exponents[BLOCK], codes[BLOCK] = {};
  const uint8_t* from = block + count * (2 * HALVES - 1);
  const uint8_t largest = *from++;
  const size_t pairs = (count + 1) / 2;
  for (size_t i = 0; i < pairs; i++) codes[i] = from[i] & 15;
  for (size_t i = 0; i < pairs; i++) codes[pairs + i] = from[i] >> 4;
  from += pairs;
  for (size_t i = 0; i < count; i++) exponents[i] = codes[i] == ZERO ? 0 : static_cast<uint8_t>(largest - codes[i]);
  for (size_t i = nextEscape(codes, 0, count); i < count; i = nextEscape(codes, i + 1, count)) {
    if (from == end) return nullptr;
    exponents[i] = *from++;
  }
  for (size_t i = 0; i < count; i++) {
    const auto high = static_cast<uint16_t>((block[i] & 0x80) << 8 | exponents[i] << 7 | (block[i] & 0x7f));
    if constexpr (HALVES == 2) values[2 * i] = reinterpret_cast<const Half*>(block + count)[i];
    values[HALVES * i + HALVES - 1] = high;
  }
  return from;
}

}  // namespace

size_t encodeExponents(const uint8_t* values, size_t bytes, size_t width, uint8_t* coded) {
  const auto encode = width == 4 ? encodeBlock<2> : encodeBlock<1>;
  uint8_t* into = coded;
  for (size_t at = 0; at < bytes; at += BLOCK * width) {
    into = encode(reinterpret_cast<const Half*>(values + at), std::min(BLOCK, (bytes - at) / width), into, coded + bytes);
    if (into == nullptr) return bytes;
  }
  while ((into - coded) % 4 != 0) *into++ = 0;
  return static_cast<size_t>(into - coded);
}

bool decodeExponents(const uint8_t* coded, size_t codedBytes, size_t width, uint8_t* values, size_t bytes) {
  const auto decode = width == 4 ? decodeBlock<2> : decodeBlock<1>;
  const uint8_t* from = coded;
  for (size_t at = 0; at < bytes && from != nullptr; at += BLOCK * width)
    from = decode(from, coded + codedBytes, reinterpret_cast<Half*>(values + at), std::min(BLOCK, (bytes - at) / width));
  return from != nullptr;
}

}  // namespace gradmesh
