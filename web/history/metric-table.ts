import type { Series, SeriesQuery } from '../api-types.ts'

/** The position of a row on each horizontal axis. */
export type Position = Record<NonNullable<SeriesQuery['x']>, number>

export type Curve = Pick<Series, 'x' | 'y' | 'min' | 'max'>

/** The assignment of rows to the points of one or several curves. */
export interface Buckets {
  axis: keyof Position
  /** For each row, `curve * points + point`, or -1 if the row is outside the range. */
  cells: Int32Array
  curves: number
  points: number
}

const INITIAL_ROWS = 256
/** The limit on the points of all curves of one metric. It bounds the size of a response if a job has had very many trainers. */
const MAX_CELLS = 200_000

/**
 * Stores metrics in columns of typed arrays, and downsamples them in one pass per column. A row takes 28 bytes plus 4 per metric. In a
 * column, NaN means that the value was not reported, and Infinity that it was reported but is not finite.
 */
export class MetricTable<Name extends string> {
  #rows = 0
  #axes = { step: new Float64Array(INITIAL_ROWS), samples: new Float64Array(INITIAL_ROWS), time: new Float64Array(INITIAL_ROWS) }
  #groups = new Int32Array(INITIAL_ROWS)
  #groupCount = 0
  readonly #columns = new Map<Name, Float32Array>()

  has(name: Name): boolean {
    return this.#columns.has(name)
  }

  /** Starts a row, whose values are then given with {@link set}. @param group - the index of its trainer */
  addRow({ step, samples, time }: Position, group = 0): void {
    if (this.#rows === this.#groups.length) this.#grow()
    const row = this.#rows++
    this.#axes.step[row] = step
    this.#axes.samples[row] = samples
    this.#axes.time[row] = time
    this.#groups[row] = group
    this.#groupCount = Math.max(this.#groupCount, group + 1)
  }

  /** Sets a value of the last row. Null stands for a value that is not finite, and undefined for one that was not reported. */
  set(name: Name, value: number | null | undefined): void {
    if (value === undefined) return
    let column = this.#columns.get(name)
    if (column === undefined) {
      column = new Float32Array(this.#groups.length).fill(Number.NaN)
      this.#columns.set(name, column)
    }
    column[this.#rows - 1] = Number.isFinite(value) ? (value as number) : Number.POSITIVE_INFINITY
  }

  /** Divides the rows in the range into equal intervals. @param byGroup - whether each group gets its own curve */
  buckets({ x: axis = 'step', points: wanted = 500, from = -Infinity, to = Infinity }: SeriesQuery, byGroup: boolean): Buckets {
    const xs = this.#axes[axis]
    const groups = this.#groups
    const curves = byGroup ? Math.max(1, this.#groupCount) : 1
    const points = Math.max(1, Math.min(wanted, Math.floor(MAX_CELLS / curves)))
    const cells = new Int32Array(this.#rows)
    let low = Infinity
    let high = -Infinity
    for (let row = 0; row < cells.length; row++) {
      const x = xs[row]
      if (x < from || x > to) continue
      if (x < low) low = x
      if (x > high) high = x
    }
    const scale = high > low ? points / (high - low) : 0
    for (let row = 0; row < cells.length; row++) {
      const x = xs[row]
      cells[row] = x >= low && x <= high ? (byGroup ? groups[row] * points : 0) + Math.min(points - 1, Math.floor((x - low) * scale)) : -1
    }
    return { axis, cells, curves, points }
  }

  /** Returns the curves of one metric, in the order of their groups. Intervals without a value get no point. */
  downsample(name: Name, { axis, cells, curves, points }: Buckets): Curve[] {
    const values = this.#columns.get(name)
    if (values === undefined) return []
    const xs = this.#axes[axis]
    const size = curves * points
    const [count, sumX, sumY] = [new Uint32Array(size), new Float64Array(size), new Float64Array(size)]
    const [min, max] = [new Float32Array(size).fill(Infinity), new Float32Array(size).fill(-Infinity)]
    for (let row = 0; row < cells.length; row++) {
      const cell = cells[row]
      const value = values[row]
      if (cell < 0 || Number.isNaN(value)) continue
      count[cell]++
      sumX[cell] += xs[row]
      sumY[cell] += value
      if (value < min[cell]) min[cell] = value
      if (value > max[cell]) max[cell] = value
    }
    return Array.from({ length: curves }, (_, index) => {
      const curve: Curve = { x: [], y: [], min: [], max: [] }
      for (let cell = index * points; cell < (index + 1) * points; cell++) {
        if (count[cell] === 0) continue
        curve.x.push(Math.round((1e6 * sumX[cell]) / count[cell]) / 1e6)
        curve.y.push(rounded(sumY[cell] / count[cell]))
        curve.min.push(rounded(min[cell]))
        curve.max.push(rounded(max[cell]))
      }
      return curve
    })
  }

  #grow(): void {
    const rows = 2 * this.#rows
    const copy = <T extends Float64Array | Float32Array | Int32Array>(larger: T, old: T): T => {
      larger.set(old)
      return larger
    }
    for (const axis of ['step', 'samples', 'time'] as const) this.#axes[axis] = copy(new Float64Array(rows), this.#axes[axis])
    this.#groups = copy(new Int32Array(rows), this.#groups)
    for (const [name, column] of this.#columns) this.#columns.set(name, copy(new Float32Array(rows).fill(Number.NaN), column))
  }
}

/** Rounds to the six digits that single precision preserves, so that 0.01 is not sent as 0.009999999776482582. */
function rounded(value: number): number | null {
  return Number.isFinite(value) ? Number(value.toPrecision(6)) : null
}
