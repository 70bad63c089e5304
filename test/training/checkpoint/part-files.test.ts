// runs long
// Saves made-up states of a small model that is split in several ways, and loads them into each other.
import { join } from 'node:path'
import t from 'tap'
import {
  type NamedRange,
  namedRanges,
  optimizerTensorsOf,
  type PlacedRows,
  sizeOf,
  startOf
} from '../../../training/checkpoint/named-state.ts'
import { SavedTensors, writePartFile } from '../../../training/checkpoint/part-files.ts'
import { writeSafetensors } from '../../../training/checkpoint/safetensors.ts'
import { createOptimizer } from '../../../training/optimizers/index.ts'

type Tensor = Pick<PlacedRows, 'name' | 'shape' | 'whole'>

// A JSON object lists the key '0' first, whatever its place in the arena.
const MODEL: Tensor[] = [
  { name: 'embedding', shape: [7, 3] },
  { name: '0', shape: [2, 3] },
  { name: 'head', shape: [5] }
]
const ADAM = { name: 'adam' } as const

function shards(count: number): Tensor[][] {
  return Array.from({ length: count }, (_, index) =>
    MODEL.map(({ name, shape }) => {
      const most = Math.ceil(shape[0]! / count)
      const row = Math.min(index * most, shape[0]!)
      return { name, shape: [Math.min(most, shape[0]! - row), ...shape.slice(1)], whole: { shape, row } }
    })
  )
}

/** The last stage holds a copy of the embedding. */
const STAGES = [MODEL.slice(0, 2), [MODEL[2]!, MODEL[0]!]]

/** Lays out a part with Adam, a running statistic, and a strategy that has one array of state and `rest` further floats. */
function partOf(tensors: Tensor[], rest = 0) {
  let total = 0
  const parameters = tensors.map(tensor => {
    const size = sizeOf(tensor.shape)
    total += size
    return { ...tensor, offset: total - size, size, lrMult: 1, decayMult: 1 }
  })
  const statistics = [
    { name: 'running_mean', shape: [2], offset: total, size: 2 },
    { name: '@missed', shape: [tensors.length], offset: total + 2, size: tensors.length }
  ]
  const floats = total + 2 + tensors.length
  const { stateFloats, stateParts } = createOptimizer(ADAM, { total, parameters })
  const optimizer = { floats: stateFloats, tensors: optimizerTensorsOf(stateParts, parameters) }
  const ranges = namedRanges({ parameters, statistics, optimizer, strategy: { floats: floats + rest, arrays: 1 } })
  const arenas = { parameters: new Float32Array(floats), optimizer: new Float32Array(stateFloats), state: new Float32Array(floats + rest) }
  return { total, model: [...parameters, ...statistics], ranges, arenas }
}

/** Gives each value of each whole tensor its own number. */
function filled(part: ReturnType<typeof partOf>): ReturnType<typeof partOf> {
  const numberOf = ({ name }: NamedRange) => [...name].reduce((sum, letter) => (31 * sum + letter.charCodeAt(0)) % 100_003, 1)
  for (const range of part.ranges) {
    for (let i = 0; i < range.size; i++) part.arenas[range.arena][range.offset + i] = 100 * numberOf(range) + startOf(range) + i
  }
  return part
}

async function saveParts(folder: string, parts: Tensor[][], rest = 0): Promise<string[]> {
  const paths = parts.map((_, index) => join(folder, `${index}.safetensors`))
  for (const [index, tensors] of parts.entries()) {
    const { ranges, arenas } = filled(partOf(tensors, rest))
    await writePartFile(paths[index]!, ranges, arenas)
  }
  return paths
}

async function openUnsplit(folder: string): Promise<SavedTensors> {
  const { total, model, arenas } = filled(partOf(MODEL))
  const path = join(folder, 'state.safetensors')
  await writeSafetensors(path, [
    ...model.map(({ name, shape, offset, size }) => ({ name, shape, data: arenas.parameters.subarray(offset, offset + size) })),
    { name: '@optimizer', shape: [arenas.optimizer.length], data: arenas.optimizer },
    { name: '@strategy', shape: [arenas.state.length], data: arenas.state }
  ])
  return await SavedTensors.open([path], { parameters: total, optimizer: ADAM }, 1)
}

const LAYOUTS = { 'one device': [MODEL], 'three shards': shards(3), 'four shards': shards(4), 'two stages': STAGES }

for (const [from, parts] of Object.entries(LAYOUTS)) {
  t.test(`every layout loads the whole state of ${from}`, async t => {
    const folder = t.testdir()
    const saved = parts.length === 1 ? await openUnsplit(folder) : await SavedTensors.open(await saveParts(folder, parts), { parts: 2 })
    for (const [to, layout] of Object.entries(LAYOUTS)) {
      for (const [index, tensors] of layout.entries()) {
        const { ranges, arenas } = partOf(tensors)
        await saved.load(ranges, arenas)
        const expected = filled(partOf(tensors)).arenas
        t.ok(Object.values(expected).every(arena => !arena.includes(0)) && ranges.every(range => !saved.problemWith(range)), 'all is named')
        t.strictSame(arenas, expected, `part ${index} of ${to}`)
      }
    }
  })
}

t.test('a part needs only its own file, and the others say what they lack', async t => {
  const [, second] = await saveParts(t.testdir(), shards(3))
  const saved = await SavedTensors.open([second!], { parts: 3 })
  t.ok(partOf(shards(3)[1]!).ranges.every(range => saved.problemWith(range) === undefined))
  const [embedding, , head] = partOf(MODEL).ranges
  t.equal(saved.problemWith(embedding!), 'lacks some rows')
  t.equal(saved.problemWith({ ...head!, shape: [6], size: 6 }), 'has shape [5]')
  t.equal(saved.problemWith({ ...head!, name: 'other' }), 'is missing')
})

t.test("a codec's residual is found only by the part that saved it", async t => {
  const saved = await SavedTensors.open(await saveParts(t.testdir(), shards(2), 4), { parts: 2 })
  const residualOf = (tensors: Tensor[]) => partOf(tensors, 4).ranges.at(-1)!
  t.equal(saved.problemWith(residualOf(shards(2)[1]!)), undefined)
  t.equal(saved.problemWith(residualOf(shards(3)[1]!)), 'is missing')
})

t.test('the arenas may change as soon as the writer says that it has read them', async t => {
  const path = join(t.testdir(), 'part.safetensors')
  const { ranges, arenas } = filled(partOf(MODEL))
  await writePartFile(path, ranges, arenas, { onRead: () => void arenas.parameters.fill(0) })
  t.equal(arenas.parameters[0], 0)
  await (await SavedTensors.open([path], { parts: 1 })).load(ranges, arenas)
  t.strictSame(arenas, filled(partOf(MODEL)).arenas)
})

t.test('a file whose rows lie outside their tensor is refused', async t => {
  const path = join(t.testdir(), 'part.safetensors')
  const tensors = [{ name: 'head', shape: [2], data: new Float32Array(2) }]
  await writeSafetensors(path, tensors, { rows: JSON.stringify({ head: { shape: [5], row: 4 } }) })
  await t.rejects(SavedTensors.open([path], { parts: 2 }), /its rows of 'head' do not fit/)
  await writeSafetensors(path, tensors)
  await t.rejects(SavedTensors.open([path], { parts: 2 }), /its metadata 'rows' is missing or invalid/)
})
