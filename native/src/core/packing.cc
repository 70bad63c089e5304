#include "packing.h"

#include <algorithm>
#include <cfloat>
#include <cmath>
#include <cstring>
#include <numeric>

#include "exponents.h"
#include "lower-halves.h"

namespace gradmesh {

namespace {

/** Zeros are left out in lines of this many bytes, so that the narrow rows of an embedding count too. */
constexpr size_t LINE = 64;
/** The copy of the other lines pays only if at least one line in this many is empty. */
constexpr size_t LINES_PER_ZERO = 32;
/** This many values decide whether a message is worth splitting. */
constexpr size_t SAMPLES = 32;

using Word = uint32_t __attribute__((aligned(1), may_alias));
using Float = float __attribute__((aligned(1), may_alias));

/** It is followed by the bitmap of the lines that travel, the values or their upper halves, and the lower halves. */
struct Header {
  uint16_t hasBitmap = 0, isSplit = 0;
  /** The values have been divided by it. */
  uint32_t factor = 1;
  /** The size of the values or their upper halves. It is less than their plain size if their exponents are coded. */
  uint32_t valueBytes = 0;
};

size_t padded(size_t size) { return (size + 3) / 4 * 4; }
size_t bitmapBytes(size_t size) { return padded((size / LINE + 7) / 8); }
bool isMarked(const uint8_t* bitmap, size_t line) { return (bitmap[line / 8] >> line % 8 & 1) != 0; }
FloatHalf* halvesOf(std::vector<uint8_t>& bytes) { return reinterpret_cast<FloatHalf*>(bytes.data()); }

bool isEmpty(const uint8_t* line) {
  const Word* words = reinterpret_cast<const Word*>(line);
  if (words[0] != 0) return false;
  uint32_t used = 0;
  for (size_t i = 0; i < LINE / 4; i++) used |= words[i];
  return used == 0;
}

/** Marks the lines that are not empty. @returns whether enough others are */
bool markLines(ByteView message, uint8_t* bitmap) {
  std::memset(bitmap, 0xff, bitmapBytes(message.size));
  size_t zeros = 0;
  for (size_t line = 0; line < message.size / LINE; line++) {
    if (!isEmpty(message.data + line * LINE)) continue;
    bitmap[line / 8] ^= static_cast<uint8_t>(1 << line % 8);
    zeros++;
  }
  return zeros * LINES_PER_ZERO > message.size / LINE;
}

/** Calls `visit(offset, offset among the kept bytes, size)` for each marked line and for the incomplete last one. @returns their size */
template <typename Visit>
size_t eachKeptLine(const uint8_t* bitmap, size_t size, Visit visit) {
  size_t kept = 0;
  for (size_t line = 0; line < size / LINE; line++) {
    if (!isMarked(bitmap, line)) continue;
    visit(line * LINE, kept, LINE);
    kept += LINE;
  }
  visit(size - size % LINE, kept, size % LINE);
  return kept + size % LINE;
}

/** Calls `visit` with the bits of some values that are not zero. The odd stride meets different columns. */
template <typename Visit>
void eachSample(ByteView values, Visit visit) {
  const Word* words = reinterpret_cast<const Word*>(values.data);
  const size_t count = values.size / 4;
  for (size_t i = 0; i < count; i += count / SAMPLES | 1) if (words[i] << 1 != 0) visit(words[i]);
}

/** A trainer multiplies its gradients by its number of samples or tokens, whose odd part then divides all their significands. */
uint32_t guessFactor(ByteView values) {
  uint32_t factor = 0;
  eachSample(values, [&](uint32_t bits) {
    if (factor != 1) factor = std::gcd(factor, (bits & 0x7fffff) | 0x800000);
  });
  return factor == 0 ? 1 : factor >> __builtin_ctz(factor);
}

/** @returns whether a multiplication restores every value on any CPU, which rules out NaN and subnormal quotients */
bool divide(ByteView values, float factor, uint8_t* into) {
  const Float* dividends = reinterpret_cast<const Float*>(values.data);
  const Word* words = reinterpret_cast<const Word*>(values.data);
  int differs = 0;
  for (size_t i = 0; i < values.size / 4; i++) {
    const float quotient = dividends[i] / factor;
    differs |= int{quotient * factor != dividends[i]} | (int{std::fabs(quotient) < FLT_MIN} & int{words[i] << 1 != 0});
    reinterpret_cast<Float*>(into)[i] = quotient;
  }
  return differs == 0;
}

void multiply(uint8_t* values, size_t count, float factor) {
  for (size_t i = 0; i < count; i++) reinterpret_cast<Float*>(values)[i] *= factor;
}

/** Unless each value is trimmed by itself, a single long one keeps its whole block long. */
bool hasEmptyBits(ByteView values, bool trimsEach) {
  size_t all = 0, full = 0;
  eachSample(values, [&](uint32_t bits) {
    all++;
    full += (bits & 0xff) != 0;
  });
  return trimsEach ? 4 * full <= 3 * all : full == 0;
}

void split(const uint8_t* values, size_t count, FloatHalf* upper, FloatHalf* lower) {
  const FloatHalf* halves = reinterpret_cast<const FloatHalf*>(values);
  for (size_t i = 0; i < count; i++) {
    const uint16_t low = halves[2 * i], high = halves[2 * i + 1];
    lower[i] = low;
    upper[i] = high;
  }
  upper[count] = 0;
}

void join(const FloatHalf* upper, const FloatHalf* lower, size_t count, uint8_t* values) {
  for (size_t i = 0; i < count; i++) reinterpret_cast<Word*>(values)[i] = uint32_t{upper[i]} << 16 | lower[i];
}

size_t writeValues(ByteView values, size_t width, bool codesExponents, uint8_t* into) {
  const size_t size = codesExponents ? encodeExponents(values.data, values.size, width, into) : values.size;
  if (size == values.size) std::memcpy(into, values.data, size);
  return size;
}

bool readValues(ByteView code, size_t width, uint8_t* values, size_t size) {
  if (code.size != size) return code.size < size && width > 0 && decodeExponents(code.data, code.size, width, values, size);
  std::memcpy(values, code.data, size);
  return true;
}

}  // namespace

void Packer::reserve(size_t size) {
  if (size <= kept_.size()) return;
  packed_.resize(2 * size + LINE);
  bitmap_.resize(bitmapBytes(size) + 1);
  kept_.resize(size);
  quotients_.resize(size);
  upper_.resize(size / 2 + sizeof(FloatHalf));
  lower_.resize(size / 2);
}

Packer::Packed Packer::pack(ByteView message, size_t width, Effort effort) {
  reserve(message.size);
  Header header;
  ByteView values = message;
  uint8_t* into = packed_.data() + sizeof header;
  header.hasBitmap = effort.searches && markLines(message, into);
  if (header.hasBitmap) {
    const auto gather = [&](size_t at, size_t keptAt, size_t size) { std::memcpy(kept_.data() + keptAt, message.data + at, size); };
    values = {kept_.data(), eachKeptLine(into, message.size, gather)};
    into += bitmapBytes(message.size);
  }
  if (effort.searches && width == 4) {
    if (const uint32_t factor = guessFactor(values); factor > 1 && divide(values, static_cast<float>(factor), quotients_.data())) {
      header.factor = factor;
      values.data = quotients_.data();
    }
    header.isSplit = hasEmptyBits(values, effort.isLinkSlow);
  }
  const bool hasFound = header.hasBitmap || header.isSplit, codesExponents = effort.isLinkSlow && width > 0;
  if (!hasFound && !codesExponents) return {message, false};

  const size_t count = values.size / 4;
  if (header.isSplit) {
    split(values.data, count, halvesOf(upper_), halvesOf(lower_));
    values = {upper_.data(), padded(2 * count)};
  }
  header.valueBytes = static_cast<uint32_t>(writeValues(values, header.isSplit ? 2 : width, codesExponents, into));
  into += header.valueBytes;
  if (header.isSplit) into = encodeLowerHalves(halvesOf(lower_), count, effort.isLinkSlow, into);
  std::memset(into, 0, 3);
  std::memcpy(packed_.data(), &header, sizeof header);
  const size_t size = padded(static_cast<size_t>(into - packed_.data()));
  return size < message.size ? Packed{{packed_.data(), size}, hasFound} : Packed{message, false};
}

bool Packer::unpack(ByteView packed, size_t width, uint8_t* message, size_t size) {
  reserve(size);
  Header header;
  if (packed.size < sizeof header) return false;
  std::memcpy(&header, packed.data, sizeof header);
  const size_t bitmapSize = header.hasBitmap ? bitmapBytes(size) : 0;
  if (packed.size < sizeof header + bitmapSize + header.valueBytes) return false;
  std::memcpy(bitmap_.data(), packed.data + sizeof header, bitmapSize);
  const ByteView code{packed.data + sizeof header + bitmapSize, header.valueBytes};

  uint8_t* values = header.hasBitmap ? kept_.data() : message;
  const size_t count = (header.hasBitmap ? eachKeptLine(bitmap_.data(), size, [](size_t, size_t, size_t) {}) : size) / 4;
  if (header.isSplit) {
    if (!readValues(code, 2, upper_.data(), padded(2 * count))) return false;
    if (!decodeLowerHalves(code.data + code.size, packed.data + packed.size, halvesOf(lower_), count)) return false;
    join(halvesOf(upper_), halvesOf(lower_), count, values);
  } else if (!readValues(code, width, values, 4 * count)) return false;
  if (header.factor != 1) multiply(values, count, static_cast<float>(header.factor));
  if (header.hasBitmap) {
    std::memset(message, 0, size);
    eachKeptLine(bitmap_.data(), size, [&](size_t at, size_t keptAt, size_t bytes) { std::memcpy(message + at, values + keptAt, bytes); });
  }
  return true;
}

}  // namespace gradmesh
