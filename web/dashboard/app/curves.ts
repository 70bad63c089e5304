// The arithmetic of the charts.

export type Values = (number | null)[]

/** Applies an exponential moving average with bias correction, as TensorBoard does. Gaps stay gaps. @param weight - from 0 to below 1 */
export function smooth(values: Values, weight: number): Values {
  let sum = 0
  let total = 0
  return values.map(value => {
    if (value === null) return null
    sum = sum * weight + value
    total = total * weight + 1
    return sum / total
  })
}

/** Replaces the values that a logarithmic axis cannot show with gaps. */
export function positive(values: Values): Values {
  return values.map(value => (value !== null && value > 0 ? value : null))
}

/** Returns the index of the value that is closest to `x`. `xs` ascends and is not empty. */
export function nearest(xs: number[], x: number): number {
  let low = 0
  let high = xs.length - 1
  while (high - low > 1) {
    const middle = (low + high) >> 1
    if (xs[middle] < x) low = middle
    else high = middle
  }
  return x - xs[low] <= xs[high] - x ? low : high
}

/** Returns the smallest and the largest value, or undefined if there are none. */
export function extent(lists: Values[]): [number, number] | undefined {
  let min = Number.POSITIVE_INFINITY
  let max = Number.NEGATIVE_INFINITY
  for (const list of lists) {
    for (const value of list) {
      if (value === null) continue
      min = Math.min(min, value)
      max = Math.max(max, value)
    }
  }
  return min <= max ? [min, max] : undefined
}

/** Returns an axis range with a margin around the values. It has a height even if all values are equal. */
export function paddedRange([min, max]: [number, number], log: boolean): [number, number] {
  if (log) {
    const factor = max / min < 1.0001 ? 2 : (max / min) ** 0.06
    return [min / factor, max * factor]
  }
  const margin = max - min > Math.abs(max) * 1e-4 ? (max - min) * 0.06 : Math.abs(max) * 0.5 || 1
  return [min >= 0 ? Math.max(0, min - margin) : min - margin, max + margin]
}

/** Returns a few round values for an axis. A logarithmic axis that spans less than a power of ten gets evenly spaced ones. */
export function axisTicks(min: number, max: number, log: boolean): number[] {
  const decades = Math.log10(max / min)
  const ticks: number[] = []
  if (!log || decades < 1) {
    const unit = 10 ** Math.floor(Math.log10((max - min) / 6.5))
    const step = [1, 2, 5].map(factor => factor * unit).find(step => (max - min) / step <= 6.5) ?? 10 * unit
    for (let i = Math.ceil(min / step); i * step <= max; i++) ticks.push(i * step)
  } else {
    for (let power = Math.floor(Math.log10(min)); power <= Math.log10(max); power += Math.ceil(decades / 6)) {
      for (const factor of decades < 2.4 ? [1, 2, 5] : [1]) ticks.push(factor * 10 ** power)
    }
  }
  return ticks.map(tick => Number(tick.toPrecision(12))).filter(tick => tick >= min && tick <= max)
}
