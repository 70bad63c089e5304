// runs long
// Converts the packed state of a script between splits.
import { join } from 'node:path'
import t from 'tap'
import { namedRanges } from '../../../training/checkpoint/named-state.ts'
import { reshardScriptState } from '../../../training/checkpoint/packed-state.ts'
import { SavedTensors, writePartFile } from '../../../training/checkpoint/part-files.ts'

/** The room that a script leaves for a short text. Release 0.3.0 always left the second. */
const [TEXT_FLOATS, RELEASED_TEXT_FLOATS] = [2 ** 12, 2 ** 17]

function arenaOf(text: string, values: number[], textFloats = TEXT_FLOATS) {
  const arena = new Float32Array(2 + textFloats + values.length)
  arena.set([textFloats, text.length, ...Buffer.from(text)])
  arena.set(values, 2 + textFloats)
  return arena
}

/**
 * Returns what a script packs: an optimizer's state for a weight of 4 × 2 values, a moving average of that weight, another tensor of
 * that shape which is not sharded, and a scheduler's numbers.
 */
function packed(index: number, count: number, textFloats?: number) {
  const row = Math.min(4, Math.ceil(4 / count) * index)
  const rows = Math.min(4, Math.ceil(4 / count) * (index + 1)) - row
  const values: number[] = []
  const tensor = (first: number, isSharded: boolean): string => {
    const [from, length] = isSharded ? [row, rows] : [0, 4]
    const local = `["tensor","float32","cpu",[${length},2],${values.length},${values.length + 2 * length}]`
    values.push(...Array.from({ length: 2 * length }, (_, i) => first + 2 * from + i))
    return isSharded && count > 1 ? `["rows",[4,2],${row},${local}]` : local
  }
  const optimizer = `["dict",["state",["dict",[0,["dict",["exp_avg",${tensor(10, true)}]]]]],["param_groups",["list",["dict",["lr",1.0]]]]]`
  const average = `["OrderedDict",["module.weight",${tensor(20, true)}],["table",${tensor(30, false)}]]`
  const text = `["list",${optimizer},${average},["dict",["best",Infinity]]]`
  const whole = count > 1 ? { shape: [4, 2], row } : undefined
  const parameters = [{ name: 'weight', shape: [rows, 2], offset: 0, size: 2 * rows, whole }]
  const arenas = { parameters: new Float32Array(2 * rows), optimizer: arenaOf(text, values, textFloats), state: new Float32Array(0) }
  return { parameters, arenas, shard: count > 1 ? { index, count } : undefined }
}

async function save(folder: string, count: number): Promise<SavedTensors> {
  const paths = Array.from({ length: count }, (_, index) => join(folder, `${index}-${count}`))
  for (const [index, path] of paths.entries()) {
    const { parameters, arenas } = packed(index, count, count % 2 === 0 ? RELEASED_TEXT_FLOATS : undefined)
    const layout = { parameters, statistics: [], optimizer: { floats: arenas.optimizer.length }, strategy: { floats: 0, arrays: 0 } }
    await writePartFile(path, namedRanges(layout), arenas)
  }
  return await SavedTensors.open(paths, { parts: count })
}

t.test('each shard gets the arena that its script would have packed itself', async t => {
  const folder = t.testdir()
  for (const from of [1, 2, 3, 4]) {
    const saved = await save(folder, from)
    for (const to of [1, 2, 3, 4]) {
      for (let index = 0; index < to; index++) {
        const { arenas: expected, ...target } = packed(index, to)
        const { floats, head, ranges } = await reshardScriptState('run', saved, target)
        const optimizer = new Float32Array(floats)
        optimizer.set(head)
        await saved.load(ranges, { ...expected, optimizer })
        t.ok(Buffer.from(optimizer.buffer).equals(Buffer.from(expected.optimizer.buffer)), `shard ${index} of ${to} from ${from}`)
      }
    }
  }
})

/** Returns what a script packs if it has the optimizer's state for some of three parameters, or for some of their rows. */
function packedStage(own: string[], shard?: { index: number; count: number }) {
  const names = ['a', 'b]"', 'c']
  const [row, rows] = shard === undefined ? [0, 2] : [shard.index, 1]
  const entries = own.map((name, i) => {
    const local = `["tensor","float32","cpu",[${rows}],${rows * i},${rows * (i + 1)}]`
    const step = `["scalar","float32","cpu",${names.indexOf(name)}.0]`
    return `,[${names.indexOf(name)},["dict",["step",${step}],["exp_avg",${shard ? `["rows",[2],${row},${local}]` : local}]]]`
  })
  const objects = `["list",["dict",["state",["dict",[0,1]]]],["dict",["state",["dict"${entries.join('')}]],["param_groups",["list"]]]]`
  const text = `["dict",["objects",${objects}],["optimized",["list",${JSON.stringify(['list', ...names])}]]]`
  const values = own.flatMap(name => [1, 2].slice(row, row + rows).map(value => 10 * names.indexOf(name) + value))
  const optimizer = arenaOf(text, values)
  const parameters = own.map((name, i) => ({ name, shape: [rows], offset: rows * i, size: rows, whole: shard && { shape: [2], row } }))
  const arenas = { parameters: new Float32Array(rows * own.length), optimizer, state: new Float32Array(0) }
  return { parameters, arenas, shard, isStage: own.length < names.length }
}

t.test("a stage gets the optimizer's state of its own parameters from any split, and any split gets that of all stages", async t => {
  const all = ['a', 'b]"', 'c']
  const splits = {
    whole: [packedStage(all)],
    shards: [0, 1].map(index => packedStage(all, { index, count: 2 })),
    two: [packedStage(['b]"']), packedStage(['a', 'c'])],
    three: all.map(name => packedStage([name]))
  }
  const folder = t.testdir()
  for (const [from, parts] of Object.entries(splits)) {
    const paths = parts.map((_, index) => join(folder, `${from}-${index}`))
    for (const [index, { parameters, arenas }] of parts.entries()) {
      const layout = { parameters, statistics: [], optimizer: { floats: arenas.optimizer.length }, strategy: { floats: 0, arrays: 0 } }
      await writePartFile(paths[index]!, namedRanges(layout), arenas)
    }
    const saved = await SavedTensors.open(paths, { parts: parts.length })
    for (const [to, targets] of Object.entries(splits)) {
      for (const { arenas: expected, ...target } of targets) {
        const { floats, head, ranges } = await reshardScriptState('run', saved, target)
        const optimizer = new Float32Array(floats)
        optimizer.set(head)
        await saved.load(ranges, { ...expected, optimizer })
        t.ok(Buffer.from(optimizer.buffer).equals(Buffer.from(expected.optimizer.buffer)), `from ${from} to ${to}`)
      }
    }
  }
})

t.test('a stage refuses a state that does not name the parameters of its optimizers', async t => {
  const saved = await save(t.testdir(), 2)
  await t.rejects(reshardScriptState('run', saved, { ...packed(0, 1), isStage: true }), /attached objects cannot be split in this way/)
})
