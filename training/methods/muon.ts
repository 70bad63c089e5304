import { integerPower, matmul, matricesOf, type OptimizerPlugin, type SegmentUpdate, segmentOptimizer } from '../toolkit/api.ts'

/** The coefficients of the polynomial a·s + b·s³ + c·s⁵, which one Newton–Schulz iteration applies to each singular value s. */
const [A, B, C] = [3.4445, -4.775, 2.0315]
/** Keeps an all-zero momentum from being divided by 0. */
const MIN_NORM = 1e-7

const defaults = {
  momentum: 0.95,
  nesterov: true,
  iterations: 5,
  scaling: 'adamw',
  beta1: 0.9,
  beta2: 0.999,
  epsilon: 1e-8,
  weightDecay: 0,
  l1: 0
}

type Settings = typeof defaults

/**
 * Muon. A parameter with at least two dimensions is treated as a matrix of its first dimension by all the others, and moves along its
 * orthogonalized momentum:
 *
 *     m ← μm + (1−μ)g;  u = μm + (1−μ)g, or m without Nesterov momentum;  w ← (1 − α·d)·w − α·s·NewtonSchulz(u)
 *
 * The factor s is 0.2·√max(rows, columns), with which AdamW's learning rate fits, or √max(1, rows ÷ columns) with the `original` scaling.
 * All other parameters use AdamW.
 *
 * @see Jordan et al. 2024, Muon: An optimizer for hidden layers in neural networks; Liu et al. 2025, arXiv 2502.16982
 */
export const muon: OptimizerPlugin<Settings> = {
  name: 'muon',
  defaults,
  create(settings, layout) {
    const matrixAt = new Map(matricesOf(layout.parameters).map(matrix => [matrix.offset, matrix]))
    return segmentOptimizer({
      name: 'muon',
      layout,
      // The first name differs from Adam's, because a matrix has no second moment from which Adam could resume.
      parts: ['muon mean', 'square'],
      counts: true,
      layerwise: true,
      update(update) {
        const { w, g, segment, rate, scale } = update
        const matrix = matrixAt.get(segment.start)
        const l1 = settings.l1 * segment.decayMult
        const direction = new Float32Array(g.length)
        for (let i = 0; i < g.length; i++) direction[i] = scale * g[i] + (l1 === 0 ? 0 : l1 * Math.sign(w[i]))
        if (matrix === undefined) adamDirection(settings, update, direction)
        else muonDirection(settings, update, direction, matrix.rows, matrix.columns)
        const keep = 1 - rate * settings.weightDecay * segment.decayMult
        for (let i = 0; i < w.length; i++) w[i] = keep * w[i] - rate * direction[i]
      }
    })
  }
}

/** Updates the moments, and replaces the gradient `g` with Adam's direction. */
function adamDirection({ beta1, beta2, epsilon }: Settings, { state: [m, v], step }: SegmentUpdate<Float32Array>, g: Float32Array): void {
  const [correction1, correction2] = [1 - integerPower(beta1, step), 1 - integerPower(beta2, step)]
  for (let i = 0; i < g.length; i++) {
    m[i] = beta1 * m[i] + (1 - beta1) * g[i]
    v[i] = beta2 * v[i] + (1 - beta2) * g[i] * g[i]
    g[i] = m[i] / correction1 / (Math.sqrt(v[i] / correction2) + epsilon)
  }
}

/** Updates the momentum, and replaces the gradient `g` with Muon's direction. */
function muonDirection(settings: Settings, { state: [m] }: SegmentUpdate<Float32Array>, g: Float32Array, rows: number, columns: number) {
  const { momentum, nesterov, iterations, scaling } = settings
  for (let i = 0; i < g.length; i++) {
    m[i] = momentum * m[i] + (1 - momentum) * g[i]
    g[i] = nesterov ? momentum * m[i] + (1 - momentum) * g[i] : m[i]
  }
  orthogonalize(g, rows, columns, iterations)
  const factor = scaling === 'original' ? Math.sqrt(Math.max(1, rows / columns)) : 0.2 * Math.sqrt(Math.max(rows, columns))
  for (let i = 0; i < g.length; i++) g[i] *= factor
}

/** Moves the singular values of a row-major matrix close to 1, in place. */
function orthogonalize(x: Float32Array, rows: number, columns: number, iterations: number): void {
  let squares = 0
  for (let i = 0; i < x.length; i++) squares += x[i] * x[i]
  const norm = Math.max(MIN_NORM, Math.sqrt(squares))
  for (let i = 0; i < x.length; i++) x[i] /= norm
  // The Gram matrix is formed on the shorter side.
  const tall = rows > columns
  const side = Math.min(rows, columns)
  const square = { rows: side, columns: side }
  const gram = new Float32Array(side * side)
  for (let i = 0; i < iterations; i++) {
    matmul(gram, x, x, { ...square, inner: Math.max(rows, columns), transposeA: tall, transposeB: !tall })
    // The Gram matrix G becomes B·G + C·G². It is symmetric, so transposing it changes nothing, but lets the product read it row by row.
    matmul(gram, gram, gram, { ...square, inner: side, transposeB: true, scale: C, keep: B })
    if (tall) matmul(x, x, gram, { rows, inner: side, columns, transposeB: true, keep: A })
    else matmul(x, gram, x, { rows, inner: side, columns, keep: A })
  }
}
