// ReLU's gradient, and GELU (Hendrycks & Gimpel 2016), which is x·Φ(x).

void reluGradient(size_t length, const float* g, const float* y, float* dx) {
  eachVector(length, VISITOR(i, count) { store(dx + i, load(y + i, count) > 0.0f ? load(g + i, count) : Vector{}, count); });
}

/** Φ(x) and its derivative. */
struct Distribution {
  Vector cumulative, density;
};

/** The normal distribution. Its tail is formula 26.2.17 of Abramowitz & Stegun 1964, whose error is below 7.5e-8. */
INLINE Distribution normal(Vector x) {
  const Vector density = exponential(-0.5f * x * x) * 0.39894228f;
  const Vector t = 1.0f / (1.0f + 0.2316419f * (x < 0.0f ? -x : x));
  const Vector tail = density * t * (0.319381530f + t * (-0.356563782f + t * (1.781477937f + t * (-1.821255978f + t * 1.330274429f))));
  return {x < 0.0f ? tail : 1.0f - tail, density};
}

/** The approximation (1 + tanh u)/2 with u = √(2/π)·(x + 0.044715·x³), which is the logistic function of 2u. */
INLINE Distribution approximatelyNormal(Vector x) {
  constexpr float LINEAR = 1.59576912f, CUBIC = 0.044715f * LINEAR;
  const Vector twice = x * (LINEAR + CUBIC * x * x);
  const Vector small = exponential(x < 0.0f ? twice : -twice);
  const Vector upper = 1.0f / (1.0f + small), lower = small * upper;
  return {x < 0.0f ? lower : upper, lower * upper * (LINEAR + 3 * CUBIC * x * x)};
}

void gelu(size_t length, bool tanh, const float* x, float* y) {
  eachVector(length, VISITOR(i, count) {
    const Vector value = load(x + i, count);
    store(y + i, value * (tanh ? approximatelyNormal(value) : normal(value)).cumulative, count);
  });
}

void geluGradient(size_t length, bool tanh, const float* g, const float* x, float* dx) {
  eachVector(length, VISITOR(i, count) {
    const Vector value = load(x + i, count);
    const Distribution phi = tanh ? approximatelyNormal(value) : normal(value);
    store(dx + i, load(g + i, count) * (phi.cumulative + value * phi.density), count);
  });
}
