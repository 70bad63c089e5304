// Converts the packed state of a script between numbers of shards.
import { join } from 'node:path'
import t from 'tap'
import { namedRanges } from '../../../../actors/training/checkpoint/named-state.ts'
import { SavedTensors, writePartFile } from '../../../../actors/training/checkpoint/part-files.ts'
import { reshardScriptState } from '../../../../actors/training/checkpoint/script-state.ts'

const TEXT_FLOATS = 2 ** 17
const FLOATS = TEXT_FLOATS + 64

/**
 * Returns what a script packs: an optimizer's state for a weight of 4 × 2 values, a moving average of that weight, another tensor of
 * that shape which is not sharded, and a scheduler's numbers.
 */
function packed(index: number, count: number) {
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
  const optimizerArena = new Float32Array(FLOATS)
  optimizerArena.set([TEXT_FLOATS, text.length, ...Buffer.from(text)])
  optimizerArena.set(values, 2 + TEXT_FLOATS)
  const whole = count > 1 ? { shape: [4, 2], row } : undefined
  const parameters = [{ name: 'weight', shape: [rows, 2], offset: 0, size: 2 * rows, whole }]
  const arenas = { parameters: new Float32Array(2 * rows), optimizer: optimizerArena, state: new Float32Array(0) }
  return { parameters, arenas, shard: count > 1 ? { index, count } : undefined }
}

async function save(folder: string, count: number): Promise<SavedTensors> {
  const paths = Array.from({ length: count }, (_, index) => join(folder, `${index}-${count}`))
  for (const [index, path] of paths.entries()) {
    const { parameters, arenas } = packed(index, count)
    const layout = { parameters, statistics: [], optimizer: { floats: FLOATS }, strategy: { floats: 0, arrays: 0 } }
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
        const { head, ranges } = await reshardScriptState('run', saved, { ...target, floats: FLOATS })
        const optimizer = new Float32Array(FLOATS)
        optimizer.set(head)
        await saved.load(ranges, { ...expected, optimizer })
        t.ok(Buffer.from(optimizer.buffer).equals(Buffer.from(expected.optimizer.buffer)), `shard ${index} of ${to} from ${from}`)
      }
    }
  }
})

t.test('a state that does not fit the arena is refused', async t => {
  const saved = await save(t.testdir(), 2)
  await t.rejects(reshardScriptState('run', saved, { ...packed(0, 1), floats: 100 }), /attached objects cannot be split in this way/)
})
