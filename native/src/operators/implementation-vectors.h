// Vectors, transposition and the matrix product that the other kernels are built from.

using Vector = float __attribute__((vector_size(LANES * 4)));
using Integers = int32_t __attribute__((vector_size(LANES * 4)));

constexpr float MINUS_INFINITY = -__builtin_inff();

INLINE int smaller(int a, int b) { return a < b ? a : b; }

INLINE Vector splat(float value) { return value - Vector{}; }

/** Loads `count` floats, and sets the remaining lanes to `fill`. */
INLINE Vector load(const float* from, size_t count = LANES, float fill = 0) {
  Vector value = splat(fill);
  memcpy(&value, from, count * sizeof(float));
  return value;
}

INLINE void store(float* to, Vector value, size_t count = LANES) { memcpy(to, &value, count * sizeof(float)); }

/** Calls `visit(index, count)` for each vector of a run of floats. The count is a compile-time constant except in the last call. */
template <typename Visit>
INLINE void eachVector(size_t length, Visit visit) {
  size_t i = 0;
  for (; i + LANES <= length; i += LANES) visit(i, LANES);
  if (i < length) visit(i, length - i);
}
#define VISITOR(index, count) [&](size_t index, size_t count) __attribute__((always_inline))

/** Combines the lanes of a vector pairwise. */
template <typename Combine>
INLINE float reduce(Vector value, Combine combine) {
  __m128 quarters[LANES / 4];
  memcpy(quarters, &value, sizeof value);
  __m128 four = quarters[0];
  UNROLL for (int i = 1; i < LANES / 4; i++) four = combine(four, quarters[i]);
  const __m128 two = combine(four, _mm_movehl_ps(four, four));
  return combine(two, _mm_movehdup_ps(two))[0];
}

INLINE float sumOf(Vector value) { return reduce(value, [](__m128 a, __m128 b) { return a + b; }); }

/** Returns e^x for x ≤ 0, with a relative error of about 2e-7. Results below e^−60 become 0, because subnormal products are slow. */
INLINE Vector exponential(Vector x) {
  // Adding 1.5·2^23 rounds to a whole number n, which is then in the low bits. ln 2 is split in two, so that n times its head is exact.
  const Vector shifted = x * 1.44269504f + 12582912.0f;
  const Vector n = shifted - 12582912.0f;
  const Vector r = x - n * 0.693359375f + n * 2.12194440e-4f;
  Vector series = splat(1.0f / 720);
  series = series * r + 1.0f / 120;
  series = series * r + 1.0f / 24;
  series = series * r + 1.0f / 6;
  series = series * r + 0.5f;
  series = series * r + 1.0f;
  series = series * r + 1.0f;
  using Bits = uint32_t __attribute__((vector_size(LANES * 4)));
  const Vector power = (Vector)(((Bits)shifted + 127) << 23);
  return x < -60.0f ? Vector{} : series * power;
}

INLINE void transpose8(__m256 (&v)[8]) {
  __m256 pairs[8], fours[8];
  UNROLL for (int i = 0; i < 8; i += 2) {
    pairs[i] = _mm256_unpacklo_ps(v[i], v[i + 1]);
    pairs[i + 1] = _mm256_unpackhi_ps(v[i], v[i + 1]);
  }
  UNROLL for (int i = 0; i < 8; i += 4) {
    UNROLL for (int j = 0; j < 2; j++) {
      fours[i + 2 * j] = _mm256_shuffle_ps(pairs[i + j], pairs[i + j + 2], 0x44);
      fours[i + 2 * j + 1] = _mm256_shuffle_ps(pairs[i + j], pairs[i + j + 2], 0xee);
    }
  }
  UNROLL for (int i = 0; i < 4; i++) {
    v[i] = _mm256_permute2f128_ps(fours[i], fours[i + 4], 0x20);
    v[i + 4] = _mm256_permute2f128_ps(fours[i], fours[i + 4], 0x31);
  }
}

/** The offsets of a matrix's rows: from a table if there is one, and otherwise `stride` apart. */
struct Rows {
  size_t stride;
  const int* table = nullptr;
  INLINE size_t operator[](int row) const { return table == nullptr ? row * stride : table[row]; }
};

/** Transposes a matrix. The last block of 8 overlaps the one before it where the size is not a multiple of 8. */
INLINE void transpose(int rows, int columns, const float* from, Rows source, float* to, Rows target) {
  if (rows < 8 || columns < 8) {
    for (int r = 0; r < rows; r++) {
      for (int c = 0; c < columns; c++) to[target[c] + r] = from[source[r] + c];
    }
    return;
  }
  const auto block = [&](int r, int c) __attribute__((always_inline)) {
    r = smaller(r, rows - 8);
    c = smaller(c, columns - 8);
    __m256 v[8];
    UNROLL for (int i = 0; i < 8; i++) v[i] = _mm256_loadu_ps(from + source[r + i] + c);
    transpose8(v);
    UNROLL for (int i = 0; i < 8; i++) _mm256_storeu_ps(to + target[c + i] + r, v[i]);
  };
  // The inner loop follows the longer axis, so that the side with long rows is read or written as eight sequential streams.
  if (rows <= columns) {
    for (int r = 0; r < rows; r += 8) {
      for (int c = 0; c < columns; c += 8) block(r, c);
    }
  } else {
    for (int c = 0; c < columns; c += 8) {
      for (int r = 0; r < rows; r += 8) block(r, c);
    }
  }
}

/** A tile of a product has this many rows and up to two vectors per row, which fills most of the registers. */
constexpr int TILE_ROWS = LANES == 8 ? 6 : 8;
constexpr int PANEL = 2 * LANES;

/**
 * The product C = A·B, where the inner dimension consists of `segments` runs of `length` elements. A is read element by element, so it can
 * be transposed or be the overlapping windows of an image. The rows of B and C are padded to whole vectors.
 */
struct Product {
  int rows, columns, length;
  const float* a;
  Rows aRows;
  /** The distance in A between the elements of a run. */
  size_t aStep;
  const float* b;
  size_t bStride;
  float* c;
  size_t cStride;
  /** Whether the product is added to C. */
  bool add = false;
  int segments = 1;
  /** The distance in A between runs. */
  size_t segmentStep = 0;
  /** The distance in B between panels of PANEL columns. */
  size_t panelStep = PANEL;
};

template <int VECTORS>
__attribute__((noinline)) void multiplyPanel(const Product& p, const float* panel, float* results) {
  const size_t aStep = p.aStep, bStride = p.bStride, end = p.length * aStep;
  for (int row = 0; row < p.rows; row += TILE_ROWS) {
    // A tile at the end repeats the last row, and does not store the repetitions.
    const float* a[TILE_ROWS];
    UNROLL for (int i = 0; i < TILE_ROWS; i++) a[i] = p.a + p.aRows[smaller(row + i, p.rows - 1)];
    Vector sums[TILE_ROWS][VECTORS] = {};
    const float* b = panel;
    for (int segment = 0; segment < p.segments; segment++) {
      const size_t start = segment * p.segmentStep;
      for (size_t k = start; k != start + end; k += aStep, b += bStride) {
        Vector columns[VECTORS];
        UNROLL for (int j = 0; j < VECTORS; j++) columns[j] = load(b + j * LANES);
        UNROLL for (int i = 0; i < TILE_ROWS; i++) {
          UNROLL for (int j = 0; j < VECTORS; j++) sums[i][j] += a[i][k] * columns[j];
        }
      }
    }
    const int valid = p.rows - row;
    const bool add = p.add;
    const size_t cStride = p.cStride;
    UNROLL for (int i = 0; i < TILE_ROWS; i++) {
      if (i >= valid) continue;
      float* const c = results + (row + i) * cStride;
      UNROLL for (int j = 0; j < VECTORS; j++) store(c + j * LANES, add ? sums[i][j] + load(c + j * LANES) : sums[i][j]);
    }
  }
}

void multiply(const Product& p) {
  for (int column = 0; column < p.columns; column += PANEL) {
    const float* const panel = p.b + column / PANEL * p.panelStep;
    if (p.columns - column > LANES) multiplyPanel<2>(p, panel, p.c + column);
    else multiplyPanel<1>(p, panel, p.c + column);
  }
}
