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

/** The values of one metric. Until rows are merged, `min` and `max` are the array `mean`. Infinity means that a value was not finite. */
type Column = Record<'count' | 'mean' | 'min' | 'max', Float32Array>

const AXES = ['step', 'samples', 'time'] as const
const INITIAL_ROWS = 256
const MAX_ROWS = 2 ** 20
/** The limit on the points of all curves of one metric. It bounds the size of a response if a job has had very many trainers. */
const MAX_CELLS = 200_000

/**
 * Stores metrics in columns of typed arrays, and downsamples them in one pass per column. A row takes 32 bytes plus 8 or 16 per metric. A
 * full table merges neighbouring rows of each group, so its size does not depend on the length of the run.
 */
export class MetricTable<Name extends string> {
  #rows = 0
  #axes = { step: new Float64Array(INITIAL_ROWS), samples: new Float64Array(INITIAL_ROWS), time: new Float64Array(INITIAL_ROWS) }
  #groups = new Int32Array(INITIAL_ROWS)
  /** How many of the added rows each row stands for. */
  #weights = new Int32Array(INITIAL_ROWS)
  #added = 0
  #groupCount = 0
  readonly #columns = new Map<Name, Column>()

  has(name: Name): boolean {
    return this.#columns.has(name)
  }

  /** Starts a row, whose values are then given with {@link set}. @param group - the index of its trainer */
  addRow({ step, samples, time }: Position, group = 0): void {
    if (this.#rows === this.#groups.length) {
      // Each group may keep a row that has no partner.
      if (this.#rows >= Math.max(MAX_ROWS, 4 * this.#groupCount)) this.#compact()
      else this.#grow()
    }
    const row = this.#rows++
    this.#added++
    this.#weights[row] = 1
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
      const mean = new Float32Array(this.#groups.length)
      column = { count: new Float32Array(mean.length), mean, min: mean, max: mean }
      this.#columns.set(name, column)
    }
    const row = this.#rows - 1
    column.count[row] = 1
    column.mean[row] = column.min[row] = column.max[row] = Number.isFinite(value) ? (value as number) : Number.POSITIVE_INFINITY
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
      const n = values.count[row]
      if (cell < 0 || n === 0) continue
      count[cell] += n
      sumX[cell] += n * xs[row]
      sumY[cell] += n * values.mean[row]
      min[cell] = Math.min(min[cell], values.min[row])
      max[cell] = Math.max(max[cell], values.max[row])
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

  /** Frees about half of the rows. All rows have the same limit on their weight, so the start of a run stays as detailed as its end. */
  #compact(): void {
    const maxWeight = Math.ceil((4 * this.#added) / this.#rows)
    const weights = this.#weights
    const axes = Object.values(this.#axes)
    const lastRows = new Int32Array(this.#groupCount).fill(-1)
    const targets = new Int32Array(this.#rows)
    let rows = 0
    for (let row = 0; row < targets.length; row++) {
      const [group, weight] = [this.#groups[row], weights[row]]
      if (lastRows[group] < 0 || weights[lastRows[group]] + weight > maxWeight) {
        this.#groups[rows] = group
        weights[rows] = 0
        lastRows[group] = rows++
      }
      const target = lastRows[group]
      targets[row] = target
      weights[target] += weight
      for (const xs of axes) xs[target] += ((xs[row] - xs[target]) * weight) / weights[target]
    }
    for (const column of this.#columns.values()) {
      if (column.min === column.mean) Object.assign(column, { min: column.mean.slice(), max: column.mean.slice() })
      mergeRows(column, targets)
    }
    this.#rows = rows
  }

  #grow(): void {
    const rows = 2 * this.#rows
    const copy = <T extends Float64Array | Float32Array | Int32Array>(larger: T, old: T): T => {
      larger.set(old)
      return larger
    }
    for (const axis of AXES) this.#axes[axis] = copy(new Float64Array(rows), this.#axes[axis])
    this.#groups = copy(new Int32Array(rows), this.#groups)
    this.#weights = copy(new Int32Array(rows), this.#weights)
    for (const [name, column] of this.#columns) {
      const mean = copy(new Float32Array(rows), column.mean)
      const grown = (old: Float32Array): Float32Array => (old === column.mean ? mean : copy(new Float32Array(rows), old))
      this.#columns.set(name, { count: grown(column.count), mean, min: grown(column.min), max: grown(column.max) })
    }
  }
}

/** Moves the values of each row into its target, which is no later row. */
function mergeRows({ count, mean, min, max }: Column, targets: Int32Array): void {
  for (let row = 0; row < targets.length; row++) {
    const [target, n] = [targets[row], count[row]]
    if (target === row || n === 0) continue
    const before = count[target]
    mean[target] = before === 0 ? mean[row] : (before * mean[target] + n * mean[row]) / (before + n)
    min[target] = before === 0 ? min[row] : Math.min(min[target], min[row])
    max[target] = before === 0 ? max[row] : Math.max(max[target], max[row])
    count[target] += n
    count[row] = 0
  }
}

/** Rounds to the six digits that single precision preserves, so that 0.01 is not sent as 0.009999999776482582. */
function rounded(value: number): number | null {
  return Number.isFinite(value) ? Number(value.toPrecision(6)) : null
}
