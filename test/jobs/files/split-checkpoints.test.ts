// Tests when the checkpoint of a split model counts, and how long it is kept.
import t from 'tap'
import { checkpointFiles, checkpointName } from '../../../jobs/checkpoint-names.ts'
import { completeCheckpoints } from '../../../jobs/files/offers.ts'
import { isOld, oldestKept } from '../../../jobs/files/old-versions.ts'

/** Returns the files of the first and the second of two parts. */
function filesOf(step: number, generation = 1): [string[], string[]] {
  const folder = `checkpoints/${checkpointName(step, generation)}`
  return [[`${folder}/part-1-of-2.safetensors`, `${folder}/manifest.json`], [`${folder}/part-2-of-2.safetensors`]]
}

t.test('a checkpoint counts once all parts of one generation and its manifest exist', async t => {
  const [first, second] = filesOf(10)
  t.same(completeCheckpoints(first), [])
  t.same(completeCheckpoints([first[0]!, ...second]), [])
  t.same(completeCheckpoints([...first, ...filesOf(10, 2)[1]]), [], 'the step was repeated after a rollback')
  t.same(completeCheckpoints([...first, ...second, ...filesOf(9, 2).flat(), ...filesOf(11, 2)[0]]), ['00000010-0001', '00000009-0002'])
  t.same(checkpointFiles('00000010-0001', second).sort(), [...first, ...second].sort())
})

t.test('parts of later checkpoints do not displace the last complete one', async t => {
  const files = [...filesOf(1).flat(), ...[2, 3, 4, 5, 6].flatMap(step => filesOf(step, step)[0])]
  for (const hasEnded of [false, true]) {
    const job = { files: new Map(), result: undefined, oldestKept: oldestKept([new Set(files)], hasEnded) }
    t.notOk(isOld(job, files[0]!))
  }
})

t.test('a running job keeps two complete checkpoints, and the newest one that has copies', async t => {
  const steps = [1, 2, 3, 4, 5]
  const nodes = [0, 1].map(part => new Set(steps.flatMap(step => filesOf(step)[part]!)))
  const copies = (...copied: number[]) => new Set(copied.flatMap(step => filesOf(step).flat()))
  t.equal(oldestKept([...nodes, copies(...steps)], false), '00000004-0001')
  t.equal(oldestKept([...nodes, copies(1, 2)], false), '00000002-0001')
  t.equal(oldestKept([...nodes, copies(1, 2)], true), '00000002-0001')
  t.equal(oldestKept([...nodes, copies(...steps)], true), '00000005-0001')
  const job = { files: new Map(), result: undefined, oldestKept: '00000002-0001' }
  t.same(
    [1, 2, 3].map(step => isOld(job, filesOf(step)[1][0]!)),
    [true, false, false]
  )
})
