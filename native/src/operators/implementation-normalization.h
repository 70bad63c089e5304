// Batch and layer normalization. With x̂ = (x − μ)/σ and h the gradient of x̂, dx = (h − mean h − x̂·mean(h·x̂))/σ (Ioffe & Szegedy 2015).
// The passes over one channel or row follow each other, so all but the first read from the cache.

INLINE float inverseDeviation(float variance, float epsilon) { return 1 / __builtin_sqrtf(variance + epsilon); }

/** Sums `term(index, count)` over the vectors of a run. Four partial sums hide the latency of an addition. */
template <typename Term>
INLINE float sumOver(size_t length, Term term) {
  Vector sums[4] = {};
  size_t at = 0;
  for (; at + 4 * LANES <= length; at += 4 * LANES) {
    UNROLL for (int j = 0; j < 4; j++) sums[j] += term(at + j * LANES, LANES);
  }
  eachVector(length - at, VISITOR(i, count) { sums[0] += term(at + i, count); });
  return sumOf((sums[0] + sums[1]) + (sums[2] + sums[3]));
}

INLINE float total(size_t length, const float* x) {
  return sumOver(length, VISITOR(i, count) { return load(x + i, count); });
}

INLINE float squaredDistance(size_t length, const float* x, float mean) {
  return sumOver(length, VISITOR(i, count) {
    const Vector centred = load(x + i, count, mean) - mean;
    return centred * centred;
  });
}

void batchNorm(const Channel& channel, float scale, float bias, float epsilon, const float* x, float* y, float* meanOut, float* varianceOut) {
  const size_t length = channel.length, end = channel.count * channel.stride;
  const double elements = double(channel.count) * length;
  double sum = 0, squares = 0;
  for (size_t at = 0; at < end; at += channel.stride) sum += total(length, x + at);
  const float mean = *meanOut = sum / elements;
  for (size_t at = 0; at < end; at += channel.stride) squares += squaredDistance(length, x + at, mean);
  const float variance = *varianceOut = squares / elements;
  const float gain = scale * inverseDeviation(variance, epsilon);
  for (size_t at = 0; at < end; at += channel.stride) {
    eachVector(length, VISITOR(i, count) { store(y + at + i, (load(x + at + i, count) - mean) * gain + bias, count); });
  }
}

void batchNormGradient(const Channel& channel, float scale, float mean, float variance, float epsilon, const float* g, const float* x, float* dx,
                       float* dScale, float* dBias) {
  const size_t length = channel.length, end = channel.count * channel.stride;
  const double elements = double(channel.count) * length;
  double sum = 0, products = 0;
  for (size_t at = 0; at < end; at += channel.stride) {
    products += sumOver(length, VISITOR(i, count) { return load(g + at + i, count) * (load(x + at + i, count) - mean); });
    sum += total(length, g + at);
  }
  const float inverse = inverseDeviation(variance, epsilon), gain = scale * inverse;
  const float offset = sum / elements, slope = products / elements * inverse * inverse;
  *dScale = products * inverse;
  *dBias = sum;
  for (size_t at = 0; at < end; at += channel.stride) {
    eachVector(length, VISITOR(i, count) {
      store(dx + at + i, (load(g + at + i, count) - offset - (load(x + at + i, count) - mean) * slope) * gain, count);
    });
  }
}

/** Short rows are normalized in groups of this many, so that the processor can overlap their square roots and sums. */
constexpr size_t ROW_GROUP = 8;

/** Calls `visit(offset, mean, 1/σ)` for each row. */
template <typename Visit>
INLINE void eachNormalizedRow(size_t rows, size_t length, float epsilon, const float* x, Visit visit) {
  for (size_t first = 0; first < rows; first += ROW_GROUP) {
    const size_t group = rows - first < ROW_GROUP ? rows - first : ROW_GROUP;
    const float* const start = x + first * length;
    float means[ROW_GROUP], inverses[ROW_GROUP];
    for (size_t r = 0; r < group; r++) means[r] = total(length, start + r * length) / length;
    for (size_t r = 0; r < group; r++) inverses[r] = inverseDeviation(squaredDistance(length, start + r * length, means[r]) / length, epsilon);
    for (size_t r = 0; r < group; r++) visit((first + r) * length, means[r], inverses[r]);
  }
}

void layerNorm(size_t rows, size_t length, float epsilon, const float* x, const float* scale, const float* bias, float* y) {
  eachNormalizedRow(rows, length, epsilon, x, [&](size_t at, float mean, float inverse) {
    eachVector(length, VISITOR(i, count) {
      const Vector scaled = (load(x + at + i, count) - mean) * inverse * load(scale + i, count);
      store(y + at + i, bias == nullptr ? scaled : scaled + load(bias + i, count), count);
    });
  });
}

void layerNormGradient(size_t rows, size_t length, float epsilon, const float* g, const float* x, const float* scale, float* dx, float* dScale,
                       float* dBias) {
  eachNormalizedRow(rows, length, epsilon, x, [&](size_t at, float mean, float inverse) {
    Vector sums = {}, products = {};
    eachVector(length, VISITOR(i, count) {
      const Vector gradient = load(g + at + i, count), normalized = (load(x + at + i, count, mean) - mean) * inverse;
      const Vector h = gradient * load(scale + i, count);
      sums += h;
      products += h * normalized;
      store(dScale + i, load(dScale + i, count) + gradient * normalized, count);
      store(dBias + i, load(dBias + i, count) + gradient, count);
    });
    const float offset = sumOf(sums) / length, slope = sumOf(products) / length * inverse;
    eachVector(length, VISITOR(i, count) {
      const Vector h = load(g + at + i, count) * load(scale + i, count);
      store(dx + at + i, (h - offset - (load(x + at + i, count) - mean) * slope) * inverse, count);
    });
  });
}
