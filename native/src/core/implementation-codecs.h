// The codecs for 16-bit floats and 8-bit codes, included by implementation.h. Packed bytes need not be aligned.

typedef uint16_t U16 __attribute__((aligned(1), may_alias));

/** With more floats than this, the output has been evicted from the caches before it is read. */
constexpr size_t UNCACHED = size_t{1} << 22;

/**
 * Calls `make(start, length, into)` to write elements [0, n) of `into`. If `uncached` is set, whole cache lines are written with
 * non-temporal stores, which avoids reading each line from memory first. The caller must then call `fence`.
 */
template <typename T, typename Make>
INLINE void produce(T* into, size_t n, [[maybe_unused]] bool uncached, Make make) {
  size_t i = 0;
#if defined(__AVX2__)
  constexpr size_t LINE = 64, PIECE = 64;
  const auto address = reinterpret_cast<uintptr_t>(into);
  if (uncached && n >= 2 * PIECE && address % sizeof(T) == 0) {
    i = -address % LINE / sizeof(T);
    make(0, i, into);
    for (; i + PIECE <= n; i += PIECE) {
      alignas(LINE) T piece[PIECE];
      make(i, PIECE, piece);
      UNROLL for (size_t k = 0; k < PIECE * sizeof(T) / sizeof(__m256i); k++)
        _mm256_stream_si256(reinterpret_cast<__m256i*>(into + i) + k, reinterpret_cast<const __m256i*>(piece)[k]);
    }
  }
#endif
  make(i, n - i, into + i);
}

/** Makes non-temporal stores visible to other threads before any later store. */
inline void fence([[maybe_unused]] bool uncached) {
#if defined(__AVX2__)
  if (uncached) _mm_sfence();
#endif
}

/**
 * Copies with vector instructions. At these lengths memcpy uses a string instruction, which is slower on cache lines that another core
 * holds.
 */
void copy(float* into, const float* from, size_t n, bool uncached) {
  typedef float Floats __attribute__((vector_size(VECTOR), aligned(4), may_alias));
  produce(into, n, uncached, [&](size_t start, size_t length, float* to) {
    size_t i = 0;
    for (; i + VECTOR / 4 <= length; i += VECTOR / 4) {
      Floats floats = *reinterpret_cast<const Floats*>(from + start + i);
#if defined(__AVX2__)
      // This prevents the compiler from replacing the loop with a call to memcpy.
      asm("" : "+v"(floats));
#endif
      *reinterpret_cast<Floats*>(to + i) = floats;
    }
    if (i < length) memcpy(to + i, from + start + i, (length - i) * sizeof(float));
  });
  fence(uncached);
}

inline uint16_t halfOf(float x) {
  const uint32_t bits = bitsOf(x);
  const uint32_t sign = (bits >> 16) & 0x8000;
  const uint32_t magnitude = bits & MAGNITUDE;
  if (magnitude > INFINITE) return static_cast<uint16_t>(sign | 0x7e00 | ((magnitude >> 13) & 0x3ff));
  if (magnitude >= 0x47800000) return static_cast<uint16_t>(sign | 0x7c00);
  // Below 2⁻¹⁴, the spacing of float16 values is 2⁻²⁴, which is the spacing of float32 values at 0.5. Adding 0.5 thus rounds correctly.
  if (magnitude < 0x38800000) return static_cast<uint16_t>(sign | (bitsOf(floatOf(magnitude) + 0.5f) - 0x3f000000));
  return static_cast<uint16_t>(sign | ((magnitude - 0x38000000 + 0xfff + ((magnitude >> 13) & 1)) >> 13));
}

inline float fromHalf(uint16_t half) {
  const uint32_t sign = static_cast<uint32_t>(half & 0x8000) << 16;
  const uint32_t exponent = half & 0x7c00;
  const uint32_t mantissa = half & 0x3ff;
  if (exponent == 0x7c00) return floatOf(sign | INFINITE | (mantissa != 0 ? 0x400000 | (mantissa << 13) : 0));
  if (exponent == 0) return floatOf(sign | bitsOf(static_cast<float>(mantissa) * 0x1p-24f));
  return floatOf(sign | ((static_cast<uint32_t>(half & 0x7fff) << 13) + 0x38000000));
}

INLINE void toHalves(const float* from, uint8_t* into, size_t n) {
  U16* halves = reinterpret_cast<U16*>(into);
  size_t i = 0;
#if defined(__F16C__)
  for (; i < n - n % 8; i += 8) {
    const __m128i packed = _mm256_cvtps_ph(_mm256_loadu_ps(from + i), _MM_FROUND_TO_NEAREST_INT | _MM_FROUND_NO_EXC);
    _mm_storeu_si128(reinterpret_cast<__m128i*>(halves + i), packed);
  }
#endif
  for (; i < n; i++) halves[i] = halfOf(from[i]);
}

INLINE void fromHalves(const uint8_t* from, float* into, size_t n) {
  const U16* halves = reinterpret_cast<const U16*>(from);
  size_t i = 0;
#if defined(__F16C__)
  for (; i < n - n % 8; i += 8)
    _mm256_storeu_ps(into + i, _mm256_cvtph_ps(_mm_loadu_si128(reinterpret_cast<const __m128i*>(halves + i))));
#endif
  for (; i < n; i++) into[i] = fromHalf(halves[i]);
}

#if defined(__AVX2__) && !defined(__AVX512F__)
/** Converts eight floats to bfloat16, each stored in 32 bits. */
inline __m256i bfloatsOf(const float* x) {
  const __m256i bits = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(x));
  const __m256i odd = _mm256_and_si256(_mm256_srli_epi32(bits, 16), _mm256_set1_epi32(1));
  const __m256i rounded = _mm256_add_epi32(_mm256_add_epi32(bits, _mm256_set1_epi32(0x7fff)), odd);
  const __m256i quiet = _mm256_or_si256(bits, _mm256_set1_epi32(0x400000));
  const __m256i nan = _mm256_cmpgt_epi32(_mm256_and_si256(bits, _mm256_set1_epi32(MAGNITUDE)), _mm256_set1_epi32(INFINITE));
  return _mm256_srli_epi32(_mm256_blendv_epi8(rounded, quiet, nan), 16);
}
#endif

INLINE void toBfloats(const float* from, uint8_t* into, size_t n) {
  U16* halves = reinterpret_cast<U16*>(into);
  size_t i = 0;
#if defined(__AVX2__) && !defined(__AVX512F__)
  // The code that GCC generates for the loop below is half as fast as this.
  for (; i < n - n % 16; i += 16) {
    const __m256i packed = _mm256_packus_epi32(bfloatsOf(from + i), bfloatsOf(from + i + 8));
    _mm256_storeu_si256(reinterpret_cast<__m256i*>(halves + i), _mm256_permute4x64_epi64(packed, 0xd8));
  }
#endif
  EACH for (; i < n; i++) {
    uint32_t bits;
    memcpy(&bits, from + i, 4);
    const uint32_t rounded = (bits + 0x7fff + ((bits >> 16) & 1)) >> 16;
    const uint32_t quiet = (bits >> 16) | 0x40;
    halves[i] = static_cast<uint16_t>((bits & MAGNITUDE) > INFINITE ? quiet : rounded);
  }
}

INLINE void fromBfloats(const uint8_t* from, float* into, size_t n) {
  const U16* halves = reinterpret_cast<const U16*>(from);
  EACH for (size_t i = 0; i < n; i++) {
    const uint32_t bits = static_cast<uint32_t>(halves[i]) << 16;
    memcpy(into + i, &bits, 4);
  }
}

/** Encodes each float in two bytes. */
struct Pair {
  uint8_t byte[2];
};

template <void CONVERT(const float*, uint8_t*, size_t)>
void pack(const float* from, uint8_t* into, size_t n) {
  produce(reinterpret_cast<Pair*>(into), n, n > UNCACHED,
          [=](size_t start, size_t length, Pair* out) { CONVERT(from + start, reinterpret_cast<uint8_t*>(out), length); });
  fence(n > UNCACHED);
}

template <void CONVERT(const uint8_t*, float*, size_t)>
void unpack(const uint8_t* from, float* into, size_t n) {
  produce(into, n, n > UNCACHED, [=](size_t start, size_t length, float* out) { CONVERT(from + 2 * start, out, length); });
  fence(n > UNCACHED);
}

constexpr auto packHalf = pack<toHalves>, packBfloat = pack<toBfloats>;
constexpr auto unpackHalf = unpack<fromHalves>, unpackBfloat = unpack<fromBfloats>;

void packInt8(const float* from, uint8_t* into, size_t n) {
  for (size_t start = 0; start < n; start += INT8_BLOCK) {
    const size_t length = n - start < INT8_BLOCK ? n - start : INT8_BLOCK;
    const float* x = from + start;
    const float unit = maxAbs(x, length) / 127.0f;
    const float reciprocal = 1.0f / unit;
    // A scale of 0 has no reciprocal, and a scale whose reciprocal overflows is too small to carry information.
    const float factor = bitsOf(reciprocal) >= INFINITE ? 0.0f : reciprocal;
    memcpy(into, &unit, 4);
    auto* codes = reinterpret_cast<int8_t*>(into + 4);
    EACH for (size_t i = 0; i < length; i++) {
      float t = x[i] * factor;
      t = t == t ? t : 0.0f;
      t = t > 127.0f ? 127.0f : t;
      t = t < -127.0f ? -127.0f : t;
      // Adding 1.5·2²³ leaves no bits for a fraction, which rounds to the nearest integer with ties to even.
      codes[i] = static_cast<int8_t>(static_cast<int32_t>((t + 12582912.0f) - 12582912.0f));
    }
    into += 4 + length;
  }
}

void unpackInt8(const uint8_t* from, float* into, size_t n) {
  for (size_t start = 0; start < n; start += INT8_BLOCK) {
    const size_t length = n - start < INT8_BLOCK ? n - start : INT8_BLOCK;
    float unit;
    memcpy(&unit, from, 4);
    const auto* codes = reinterpret_cast<const int8_t*>(from + 4);
    produce(into + start, length, n > UNCACHED, [=](size_t first, size_t count, float* out) {
      EACH for (size_t i = 0; i < count; i++) out[i] = unit * static_cast<float>(codes[first + i]);
    });
    from += 4 + length;
  }
  fence(n > UNCACHED);
}
