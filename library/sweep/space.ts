/** The search space of a sweep: the flags that vary, and the combinations of their values that are tried. */
import { createRng, InvalidParametersError, type Rng } from '../../common/index.ts'

export const MAX_TRIALS = 1000
/** A random search gives up on finding new combinations after this many draws per trial. */
const MAX_DRAWS_PER_TRIAL = 100
/** Random values are rounded, so that a user can read and type them. */
const SIGNIFICANT_DIGITS = 4

interface Range {
  scale: 'uniform' | 'log' | 'int'
  from: number
  to: number
}

/** A flag, named without its dashes, and its values as they would be typed. The empty string leaves the flag out. */
export type Dimension = { name: string; values: string[] } | { name: string; range: Range }

/** One value for each dimension, by name. */
export type Point = Record<string, string>

/** Whether a varied name is that of a seed, such as `seed`, `data_seed` or `env.SEED`. */
export function isSeed(name: string): boolean {
  return /(^|[._-])seed$/i.test(name)
}

export function withoutSeeds(point: Point): Point {
  return Object.fromEntries(Object.entries(point).filter(([name]) => !isSeed(name)))
}

/** Parses `NAME=A,B,C`, `NAME=["A","B"]` or `NAME=SCALE:FROM..TO`. @throws InvalidParametersError */
export function parseDimension(text: string): Dimension {
  const invalid = (problem: string) => new InvalidParametersError(`--vary ${text.slice(0, 100)}: ${problem}`)
  const [, name, rest] = /^(?:--)?([A-Za-z][\w.-]{0,127})=(.+)$/s.exec(text) ?? []
  if (name === undefined) throw invalid('give a flag and its values, such as lr=0.01,0.1 or lr=log:0.001..0.1')
  const [, scale, bounds] = /^(uniform|log|int):(.*)$/s.exec(rest) ?? []
  if (scale !== undefined) {
    const ends = bounds.split('..').map(end => numberIn(end) ?? Number.NaN)
    const [from, to] = ends
    if (ends.length !== 2 || !(from < to)) throw invalid(`a range has two numbers with the smaller one first, such as ${scale}:1..8`)
    if (scale === 'log' && from <= 0) throw invalid('a logarithmic range must be above 0')
    if (scale === 'int' && !(ends.every(Number.isSafeInteger) && to - from < 2 ** 32))
      throw invalid('int: takes two whole numbers that are less than 2^32 apart')
    return { name, range: { scale: scale as Range['scale'], from, to } }
  }
  const values = rest.startsWith('[') ? jsonList(rest) : rest.split(',').map(value => value.trim())
  if (values === undefined) throw invalid('a list in brackets must be JSON, such as ["10,20","30,40"]')
  return { name, values: [...new Set(values)] }
}

/** Returns the finite number that a text spells, if it does. */
export function numberIn(text: string): number | undefined {
  return /^[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?$/i.test(text) && Number.isFinite(Number(text)) ? Number(text) : undefined
}

/** Returns every combination of values. The last dimension varies fastest. @throws InvalidParametersError */
export function gridPoints(dimensions: readonly Dimension[]): Point[] {
  let points: Point[] = [{}]
  for (const dimension of dimensions) {
    const { name } = dimension
    if ('range' in dimension) throw new InvalidParametersError(`--vary ${name} has a range, so give the number of samples with --trials`)
    if (points.length * dimension.values.length > MAX_TRIALS)
      throw new InvalidParametersError(`the grid has more than ${MAX_TRIALS} combinations; sample some of them with --trials`)
    points = points.flatMap(point => dimension.values.map(value => ({ ...point, [name]: value })))
  }
  return points
}

/**
 * Draws distinct points at random (Bergstra and Bengio 2012). It returns fewer than `count` if it finds no more. A larger `count` gives the
 * same points first, so a search can be extended. Seeds that are listed beside other values are not drawn: each point runs with all of them.
 *
 * @throws InvalidParametersError if that gives too many trials
 */
export function randomPoints(dimensions: readonly Dimension[], count: number, seed: number): Point[] {
  const listed = dimensions.filter(dimension => 'values' in dimension && isSeed(dimension.name))
  const others = dimensions.filter(dimension => !listed.includes(dimension))
  if (others.length === 0) return drawPoints(dimensions, count, seed)
  const seeds = gridPoints(listed)
  if (count * seeds.length > MAX_TRIALS)
    throw new InvalidParametersError(`${count} combinations with ${seeds.length} seeds are more than ${MAX_TRIALS} trials; lower --trials`)
  return drawPoints(others, count, seed).flatMap(point => seeds.map(own => ({ ...point, ...own })))
}

function drawPoints(dimensions: readonly Dimension[], count: number, seed: number): Point[] {
  const generators = dimensions.map(({ name }) => createRng(seed).fork(name))
  const points = new Map<string, Point>()
  for (let draws = 0; points.size < count && draws < count * MAX_DRAWS_PER_TRIAL; draws++) {
    const point = Object.fromEntries(dimensions.map((dimension, i) => [dimension.name, draw(dimension, generators[i])]))
    points.set(JSON.stringify(point), point)
  }
  return [...points.values()]
}

function draw(dimension: Dimension, rng: Rng): string {
  if ('values' in dimension) return dimension.values[rng.int(dimension.values.length)]
  const { scale, from, to } = dimension.range
  if (scale === 'int') return String(from + rng.int(to - from + 1))
  const share = rng.float()
  const value = scale === 'log' ? from ** (1 - share) * to ** share : from * (1 - share) + to * share
  // A narrow range, such as 0.999..0.9999, needs more digits.
  const extraDigits = Math.max(0, Math.floor(Math.log10(Math.abs(value) / (to - from))))
  return String(Math.min(to, Math.max(from, Number(value.toPrecision(SIGNIFICANT_DIGITS + extraDigits)))))
}

function jsonList(text: string): string[] | undefined {
  try {
    const list: unknown[] = JSON.parse(text)
    return list.length > 0 && list.every(value => typeof value !== 'object') ? list.map(String) : undefined
  } catch {
    // The caller explains the syntax.
    return undefined
  }
}
