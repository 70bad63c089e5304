#include "lower-halves.h"

#include <algorithm>
#include <cstring>

namespace gradmesh {

namespace {

constexpr size_t BLOCK = 128;

/** The first byte of a block. The first three forms are also the number of bytes that each half keeps. */
enum Form : uint8_t { empty, oneByte, whole, trimmed };

// A trimmed block has four bits for each half, with its length up to its last 1, and then each half's bits before that 1. The largest
// length stands for all 16 bits.
constexpr unsigned UNTRIMMED = 15;
constexpr uint8_t KEPT_BITS[] = {0, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 16};
constexpr uint16_t LAST_ONE[] = {0, 0x8000, 0x4000, 0x2000, 0x1000, 0x800, 0x400, 0x200, 0x100, 0x80, 0x40, 0x20, 0x10, 8, 4, 0};

unsigned lengthOf(unsigned half) { return std::min(UNTRIMMED, 16 - static_cast<unsigned>(__builtin_ctz(half | 0x10000))); }

/** @returns the size of the code. Up to 8 more bytes are overwritten. */
size_t trim(const FloatHalf* halves, size_t pairs, uint8_t* lengths) {
  uint8_t* into = lengths + pairs;
  uint64_t pending = 0;
  unsigned bits = 0;
  const auto append = [&](unsigned half) {
    const unsigned length = lengthOf(half);
    pending |= uint64_t{half >> (16 - KEPT_BITS[length])} << bits;
    bits += KEPT_BITS[length];
    return length;
  };
  for (size_t i = 0; i < pairs; i++) {
    const unsigned first = append(halves[2 * i]);
    lengths[i] = static_cast<uint8_t>(first | append(halves[2 * i + 1]) << 4);
    std::memcpy(into, &pending, sizeof pending);
    into += bits / 8;
    pending >>= bits / 8 * 8;
    bits %= 8;
  }
  return static_cast<size_t>(into - lengths) + (bits + 7) / 8;
}

/** @returns the size of the code, which is invalid if that is more than `available` */
size_t untrim(const uint8_t* from, size_t available, FloatHalf* halves, size_t pairs) {
  // This copy has room for any lengths, so the loop needs no check.
  uint8_t code[BLOCK / 2 + 2 * BLOCK + sizeof(uint64_t)] = {};
  std::memcpy(code, from, std::min(available, sizeof code));
  size_t bits = 8 * pairs;
  for (size_t i = 0; i < pairs; i++) {
    uint64_t pending;
    std::memcpy(&pending, code + bits / 8, sizeof pending);
    pending >>= bits % 8;
    const unsigned first = code[i] & 15, second = code[i] >> 4;
    halves[2 * i] = static_cast<uint16_t>(pending << (16 - KEPT_BITS[first]) | LAST_ONE[first]);
    halves[2 * i + 1] = static_cast<uint16_t>(pending >> KEPT_BITS[first] << (16 - KEPT_BITS[second]) | LAST_ONE[second]);
    bits += KEPT_BITS[first] + KEPT_BITS[second];
  }
  return (bits + 7) / 8;
}

uint8_t* encodeBlock(const FloatHalf* halves, size_t count, bool trimsEach, uint8_t* block) {
  uint16_t used = 0;
  for (size_t i = 0; i < count; i++) used |= halves[i];
  uint8_t* body = block + 1;
  *block = empty;
  if (used == 0) return body;
  const Form form = (used & 0xff) == 0 ? oneByte : whole;
  if (trimsEach && count % 2 == 0) {
    *block = trimmed;
    if (const size_t size = trim(halves, count / 2, body); size < form * count) return body + size;
  }
  *block = form;
  if (form == whole) std::memcpy(body, halves, 2 * count);
  else for (size_t i = 0; i < count; i++) body[i] = static_cast<uint8_t>(halves[i] >> 8);
  return body + form * count;
}

/** @returns the end of the block, or nullptr if it is invalid */
const uint8_t* decodeBlock(const uint8_t* from, const uint8_t* end, FloatHalf* halves, size_t count) {
  if (from == end) return nullptr;
  const uint8_t form = *from++;
  const auto available = static_cast<size_t>(end - from);
  if (form == trimmed && count % 2 == 0) {
    const size_t size = untrim(from, available, halves, count / 2);
    return size <= available ? from + size : nullptr;
  }
  if (form > whole || form * count > available) return nullptr;
  if (form == empty) std::memset(halves, 0, 2 * count);
  else if (form == whole) std::memcpy(halves, from, 2 * count);
  else for (size_t i = 0; i < count; i++) halves[i] = static_cast<uint16_t>(from[i] << 8);
  return from + form * count;
}

}  // namespace

uint8_t* encodeLowerHalves(const FloatHalf* halves, size_t count, bool trimsEach, uint8_t* into) {
  for (size_t at = 0; at < count; at += BLOCK) into = encodeBlock(halves + at, std::min(BLOCK, count - at), trimsEach, into);
  return into;
}

bool decodeLowerHalves(const uint8_t* from, const uint8_t* end, FloatHalf* halves, size_t count) {
  for (size_t at = 0; at < count; at += BLOCK) {
    from = decodeBlock(from, end, halves + at, std::min(BLOCK, count - at));
    if (from == nullptr) return false;
  }
  return true;
}

}  // namespace gradmesh
