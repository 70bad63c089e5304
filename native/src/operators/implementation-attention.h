// Attention, softmax(scale·Q·Kᵀ + mask)·V (Vaswani 2017). The attention weights exist only for one block of queries at a time, and the
// backward pass computes them again instead of storing them (Dao 2022).

/** A matrix in scratch memory, whose rows are padded to whole vectors. */
struct Matrix {
  int rows, columns;
  size_t stride;
  float* data;

  /** Takes its memory from `scratch`, and advances that. */
  Matrix(int rows, int columns, float*& scratch) : rows(rows), columns(columns), stride(roundUp(columns, LANES)), data(scratch) {
    scratch += rows * stride;
  }

  void clear() const { memset(data, 0, rows * stride * sizeof(float)); }

  /** Reads a dense matrix of the same shape, or of the transposed shape. */
  void read(const float* from, bool transposed = false) const {
    if (size_t(columns) < stride) clear();
    if (transposed) return transpose(columns, rows, from, {size_t(rows)}, data, {stride});
    for (size_t r = 0; r < size_t(rows); r++) {
      eachVector(columns, VISITOR(i, count) { store(data + r * stride + i, load(from + r * columns + i, count)); });
    }
  }

  void write(float* to, bool transposed = false) const {
    if (transposed) return transpose(rows, columns, data, {stride}, to, {size_t(rows)});
    for (size_t r = 0; r < size_t(rows); r++) {
      eachVector(columns, VISITOR(i, count) { store(to + r * columns + i, load(data + r * stride + i), count); });
    }
  }

  /** Becomes A·B, where the rows of A are `aStride` floats apart. */
  void setProduct(const float* a, size_t aStride, const Matrix& b) const {
    multiply({rows, columns, b.rows, a, {aStride}, 1, b.data, b.stride, data, stride});
  }

  /** Adds Aᵀ·B. */
  void addTransposedProduct(const Matrix& a, const Matrix& b) const {
    multiply({rows, columns, b.rows, a.data, {1}, a.stride, b.data, b.stride, data, stride, true});
  }
};

/** Computes the attention weights of the queries from `first` on. */
void attentionWeights(const Head& head, size_t first, const Matrix& keysTransposed, const Matrix& weights) {
  weights.setProduct(head.q + first * head.size, head.size, keysTransposed);
  const size_t stride = weights.stride;
  const float scale = head.scale;
  // Each pass covers all rows, so that the processor can overlap the reductions of short rows.
  float rowValues[QUERY_BLOCK];
  for (int r = 0; r < weights.rows; r++) {
    float* const row = weights.data + r * stride;
    const float* const mask = head.mask == nullptr ? nullptr : head.mask + (first + r) * head.maskStride;
    Vector maxima = splat(MINUS_INFINITY);
    eachVector(head.keys, VISITOR(i, count) {
      Vector scores = load(row + i) * scale;
      if (mask != nullptr) scores += load(mask + i, count);
      for (size_t lane = count; lane < LANES; lane++) scores[lane] = MINUS_INFINITY;
      store(row + i, scores);
      maxima = scores > maxima ? scores : maxima;
    });
    rowValues[r] = reduce(maxima, [](__m128 a, __m128 b) { return _mm_max_ps(a, b); });
  }
  for (int r = 0; r < weights.rows; r++) {
    float* const row = weights.data + r * stride;
    const float maximum = rowValues[r];
    Vector sums = {};
    for (size_t i = 0; i < stride; i += LANES) {
      const Vector powers = exponential(load(row + i) - maximum);
      store(row + i, powers);
      sums += powers;
    }
    rowValues[r] = 1 / sumOf(sums);
  }
  for (int r = 0; r < weights.rows; r++) {
    float* const row = weights.data + r * stride;
    const float inverse = rowValues[r];
    const bool zero = head.guarded && inverse != inverse;
    for (size_t i = 0; i < stride; i += LANES) store(row + i, zero ? Vector{} : load(row + i) * inverse);
  }
}

void attention(const Head& head, float* y, float* scratch) {
  const Matrix keysTransposed(head.size, head.keys, scratch), values(head.keys, head.valueSize, scratch);
  keysTransposed.read(head.k, !head.transposed);
  values.read(head.v);
  for (size_t first = 0; first < size_t(head.queries); first += QUERY_BLOCK) {
    const int rows = smaller(QUERY_BLOCK, head.queries - first);
    float* rest = scratch;
    const Matrix weights(rows, head.keys, rest), mixed(rows, head.valueSize, rest);
    attentionWeights(head, first, keysTransposed, weights);
    mixed.setProduct(weights.data, weights.stride, values);
    mixed.write(y + first * head.valueSize);
  }
}

void attentionGradient(const Head& head, const float* g, float* dq, float* dk, float* dv, float* scratch) {
  const Matrix keysTransposed(head.size, head.keys, scratch), keys(head.keys, head.size, scratch), dKeys(head.keys, head.size, scratch);
  const Matrix valuesTransposed(head.valueSize, head.keys, scratch), dValues(head.keys, head.valueSize, scratch);
  keysTransposed.read(head.k, !head.transposed);
  keys.read(head.k, head.transposed);
  valuesTransposed.read(head.v, true);
  dKeys.clear();
  dValues.clear();
  for (size_t first = 0; first < size_t(head.queries); first += QUERY_BLOCK) {
    const int rows = smaller(QUERY_BLOCK, head.queries - first);
    float* rest = scratch;
    const Matrix weights(rows, head.keys, rest), dScores(rows, head.keys, rest);
    const Matrix queries(rows, head.size, rest), dQueries(rows, head.size, rest), gradients(rows, head.valueSize, rest);
    attentionWeights(head, first, keysTransposed, weights);
    queries.read(head.q + first * head.size);
    gradients.read(g + first * head.valueSize);
    dValues.addTransposedProduct(weights, gradients);
    dScores.setProduct(gradients.data, gradients.stride, valuesTransposed);
    // The gradient of softmax is y·(g − Σ g·y).
    const size_t stride = weights.stride;
    const float scale = head.scale;
    for (int r = 0; r < rows; r++) {
      const float* const y = weights.data + r * stride;
      float* const row = dScores.data + r * stride;
      const float sum = sumOver(stride, VISITOR(i, count) { return load(y + i, count) * load(row + i, count); });
      for (size_t i = 0; i < stride; i += LANES) store(row + i, load(y + i) * (load(row + i) - sum) * scale);
    }
    dKeys.addTransposedProduct(dScores, queries);
    dQueries.setProduct(dScores.data, dScores.stride, keys);
    dQueries.write(dq + first * head.size);
  }
  dKeys.write(dk, head.transposed);
  dValues.write(dv);
}
