import { InvalidParametersError, MalformedError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import { sampleSize } from '../../splits.ts'
import type { FileEntry } from '../../storage/types.ts'
import { type SplitName, splitOf } from '../split-files.ts'
import type { Field, IndexContext } from '../types.ts'

/** The names by which the samples, the labels and the class names are recognized, in order of preference. */
const INPUT_NAMES = ['x', 'images', 'image', 'imgs', 'img', 'data', 'features', 'inputs', 'input', 'samples']
const LABEL_NAMES = ['y', 'labels', 'label', 'targets', 'target']
const CLASS_LIST = /^(list_)?classes$|^(class|label|target)_?names$/
const SHARD_NUMBER = /(^|_)((part|shard|batch|chunk)_?)?\d+(_of_\d+)?$|\d+$/
/** The maximum number of dimensions of a sample. */
const MAX_RANK = 8

/** An array in a file. Its first axis indexes the samples. */
export interface StoredArray {
  file: FileEntry
  /** The array's path within a file that holds several arrays. */
  member?: string
  /** The name of the field, if this is one field of a structured array. */
  part?: string
  shape: number[]
  /** `image` stands for one encoded image file per sample. */
  elements: 'uint8' | 'integer' | 'float' | 'string' | 'image'
  /** The approximate memory of one sample, in bytes. */
  rowBytes: number
  /** Why the array cannot be read, as the rest of a sentence about it. It is an error only if the array is needed. */
  problem?: string
}

/** The arrays that hold one field of a split, one after another. */
export interface Column<A extends StoredArray> {
  field: Field
  shards: A[]
}

export interface ArraySplits<A extends StoredArray> {
  train: Column<A>[]
  test?: Column<A>[]
  /** An array of strings that names the classes. */
  classList?: A
}

export function nameOf({ file, member, part }: StoredArray): string {
  return [file.displayName, ...[member, part].flatMap(name => (name === undefined ? [] : `'${printable(name)}'`))].join(', ')
}

/** Returns whether a path has a word that names samples or labels, as `y_train.npy` does. */
export function isSampleOrLabelName(path: string): boolean {
  const words = spaced(path)
    .toLowerCase()
    .split(/[^a-z]+/)
  return words.some(word => word === 'x' || LABEL_NAMES.includes(word))
}

export function rowCount(shards: StoredArray[]): number {
  return shards.reduce((sum, { shape }) => sum + (shape[0] ?? 0), 0)
}

/**
 * Divides arrays into splits and columns by their names. For example, `x_train.npy`, `train/x-0001.npy` and the member `trainX` all belong
 * to the column `x` of the training split. Arrays that are left out are reported.
 *
 * @param arrays - in the order in which shards are joined
 * @param heldOut - the split to evaluate on; by default it is the validation split if there is one
 */
export function findColumns<A extends StoredArray>(arrays: A[], context: IndexContext, heldOut?: SplitName): ArraySplits<A> {
  const isClassList = (array: A) => array.elements === 'string' && array.problem === undefined && CLASS_LIST.test(columnName(array, false))
  const bySplit = Map.groupBy(
    arrays.filter(array => !isClassList(array)),
    array => splitOf(spaced(array.member ?? '')) ?? splitOf(spaced(array.file.name))
  )
  const training = bySplit.has('train') ? 'train' : undefined
  const testing = heldOut ?? (bySplit.has('validation') ? 'validation' : 'test')
  const classList = arrays.find(isClassList)
  if (!bySplit.has(training)) return { train: toColumns([...bySplit.values()].flat(), context), ...(classList && { classList }) }

  const unused = [...bySplit].flatMap(([split, others]) => (split === training || split === testing ? [] : others))
  noteSkipped(unused, `in neither the training nor the ${testing} split`, context)
  const train = toColumns(bySplit.get(training)!, context)
  const test = bySplit.has(testing) ? toColumns(bySplit.get(testing)!, context) : undefined
  for (const { field, shards } of test ?? []) {
    const other = train.find(column => column.field.name === field.name)?.shards[0]
    if (other !== undefined) checkAlike(shards[0]!, other, context)
  }
  return { train, ...(test && { test }), ...(classList && { classList }) }
}

function toColumns<A extends StoredArray>(arrays: A[], context: IndexContext): Column<A>[] {
  const groups = groupShards(arrays)
  const named = (names: string[]) => names.find(name => groups.get(name)?.some(array => array.part === undefined || array.shape.length > 1))
  let [input, label] = [named(INPUT_NAMES), named(LABEL_NAMES)]
  const size = (shards: A[]) =>
    rowCount(shards) * (shards[0]!.elements === 'image' ? shards[0]!.rowBytes : sampleSize(shards[0]!.shape.slice(1)))
  const main = groups.get(input ?? label ?? '') ?? [...groups.values()].reduce((a, b) => (size(b) > size(a) ? b : a), [arrays[0]!])
  const count = rowCount(main)

  for (const [name, shards] of groups) {
    const needed = name === input || name === label || shards.includes(main[0]!)
    const unusable = shards.find(array => problemOf(array) !== undefined)
    if (unusable !== undefined && needed) throw new InvalidParametersError(`${nameOf(unusable)}: ${problemOf(unusable)}`)
    if (unusable === undefined && rowCount(shards) === count) {
      for (const shard of shards.slice(1)) checkAlike(shard, shards[0]!, context)
      continue
    }
    if (needed) {
      const shape = [rowCount(shards), ...shards[0]!.shape.slice(1)].join(', ')
      throw new MalformedError(
        `${nameOf(shards[0]!)}: [${shape}] does not have a label for each of the ${count} samples of ${nameOf(main[0]!)}`
      )
    }
    if (unusable !== undefined) context.note(`skipped ${nameOf(unusable)}, which ${problemOf(unusable)}`)
    else noteSkipped(shards, `not ${count} samples long`, context)
    groups.delete(name)
  }

  // Of two plain arrays, one holds the samples and the other the labels, whatever their names are.
  if (groups.size === 2 && [...groups].every(([name, [array]]) => array!.part === undefined && name !== 'input_ids')) {
    const other = (name: string) => [...groups.keys()].find(key => key !== name)!
    input ??= label === undefined ? [...groups].find(([, shards]) => shards.includes(main[0]!))![0] : other(label)
    if (label === undefined && !context.options.has('label')) {
      label = other(input)
      context.note(`'${printable(label)}' is taken for the labels of '${printable(input)}'; --label chooses another array`)
    }
  }
  const roleOf = (name: string) => (name === input ? 'input' : name === label ? 'label' : undefined)
  return [...groups].map(([name, shards]) => ({ field: toField(name, shards, roleOf(name)), shards }))
}

/** Groups arrays by column. Numbered files are shards, unless they are as long as an unnumbered array, as with `x1`, `x2` and `y`. */
function groupShards<A extends StoredArray>(arrays: A[]): Map<string, A[]> {
  const joined = Map.groupBy(arrays, array => columnName(array, true))
  const apart = Map.groupBy(arrays, array => columnName(array, false))
  const even = (groups: Map<string, A[]>) => new Set([...groups.values()].map(rowCount)).size === 1
  return even(apart) && !even(joined) ? apart : joined
}

/** Returns an array's name without the words for its split, and optionally without the number of its file. */
function columnName({ file, member, part }: StoredArray, dropNumber: boolean): string {
  if (part !== undefined) return part
  const clean = (name: string) => {
    const words = spaced(name).split(/[^\p{L}\p{N}]+/u)
    const kept = words.filter(word => word !== '' && word !== 'set' && splitOf(word) === undefined)
    return kept.join('_').toLowerCase()
  }
  if (member !== undefined) return member.split('/').map(clean).filter(Boolean).join('/') || 'data'
  const names = file.name
    .replace(/\.[^./]*$/, '')
    .split('/')
    .map(clean)
  return names.map(name => (dropNumber ? name.replace(SHARD_NUMBER, '') : name)).findLast(Boolean) ?? 'data'
}

/** Separates the word for a split from the rest of a name such as `trainX` or `ytest`. */
function spaced(name: string): string {
  return name
    .replace(/(?<![a-z])([xy])(?=(train|test|val|valid)(?![a-z]))/gi, '$1_')
    .replace(/(?<![A-Za-z])([Tt]rain|[Tt]est|[Vv]al|[Vv]alid)(?=[A-Z]|[xy](?![a-z]))/g, '$1_')
}

function problemOf({ problem, shape, elements }: StoredArray): string | undefined {
  const size = sampleSize(shape.slice(1))
  if (problem !== undefined) return problem
  if (shape.length === 0 || shape.length > MAX_RANK + 1 || size < 1) {
    return `has the shape [${shape.join(', ')}], so it is not an array of samples along its first axis`
  }
  return elements === 'string' && size > 1 ? `has ${size} strings for each sample; save each column as an array of its own` : undefined
}

function checkAlike(array: StoredArray, other: StoredArray, context: IndexContext): void {
  const layout = ({ shape, elements }: StoredArray) =>
    elements === 'string' || elements === 'image' ? `${elements}s` : `shape [${shape.length > 1 ? shape.slice(1).join(', ') : 1}]`
  if (layout(array) !== layout(other)) {
    throw new MalformedError(`${nameOf(array)}: has samples of ${layout(array)}, but ${nameOf(other)} has samples of ${layout(other)}`)
  }
  const types = [array.elements, other.elements]
  if (array.shape.length > 2 && types.includes('uint8') && types.includes('float')) {
    context.note(`${nameOf(array)} holds ${types[0]} values and ${nameOf(other)} holds ${types[1]} values; check that they have one scale`)
  }
}

function toField(name: string, shards: StoredArray[], role: Field['role']): Field {
  const { shape, elements: first } = shards[0]!
  if (first === 'string' || first === 'image') return { name, type: first, ...(role && { role }) }
  const has = (type: string) => shards.some(shard => shard.elements === type)
  const common = { name, elements: has('float') ? 'float' : has('integer') ? 'integer' : 'uint8', ...(role && { role }) } as const
  if (shape.length > 1) return { ...common, type: 'array', shape: shape.slice(1) }
  return role === 'input' ? { ...common, type: 'array', shape: [1] } : { ...common, type: 'number' }
}

function noteSkipped(arrays: StoredArray[], why: string, context: IndexContext): void {
  if (arrays.length === 0) return
  const count = arrays.length === 1 ? '1 array that is' : `${arrays.length} arrays that are`
  context.note(`skipped ${count} ${why}: ${arrays.slice(0, 3).map(nameOf).join('; ')}${arrays.length > 3 ? '; …' : ''}`)
}
