import { readdirSync, renameSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { checkpointFiles, checkpointName } from '../../../jobs/records.ts'
import { describeForecast } from '../../../library/checkpoints/forecast.ts'
import { holdCheckpoint } from '../../../library/checkpoints/readers.ts'
import { planRetention } from '../../../library/checkpoints/retention-core.ts'
import { RunFolder } from '../../../library/run-folder.ts'

/** Returns a run folder whose `save` offers it one more checkpoint, and returns the steps that it has then. */
function run(t, spec = {}) {
  const folder = RunFolder.create(t.testdir())
  t.teardown(() => folder.close())
  const contents = new Map()
  const save = async (step, { fork, lacksState, ...fields } = {}) => {
    const manifest = { job: 'job', step, epoch: 0, position: step, spec, ...fields }
    for (const name of checkpointFiles(checkpointName(step)).slice(lacksState ? 1 : 0))
      contents.set(name, Buffer.from(JSON.stringify(manifest)))
    const files = [...contents].slice(-8).map(([name, content]) => ({ name, cid: `${content}`, bytes: content.length, branch: fork?.id }))
    const service = { files: async () => files, file: (_, name) => [contents.get(name)], job: async () => ({ forks: fork && [fork] }) }
    await folder.sync(service, manifest.job)
    return readdirSync(join(folder.path, 'checkpoints')).map(name => Number.parseInt(name, 10))
  }
  return { save, pathOf: step => join(folder.path, 'checkpoints', checkpointName(step)) }
}

for (const [claim, spec, kept] of [
  ['by default, the checkpoints of epochs and two timed ones stay', {}, [3, 6, 7, 8]],
  ['all checkpoints of --checkpoint-interval stay', { checkpointInterval: 1000 }, [1, 2, 3, 4, 5, 6, 7, 8]],
  ['--keep-checkpoints limits all checkpoints', { keepCheckpoints: 3, checkpointEvery: 3 }, [6, 7, 8]]
]) {
  t.test(claim, async t => {
    const { save } = run(t, spec)
    for (let step = 1; step < 8; step++) await save(step, { timed: step % 3 !== 0 })
    t.same(await save(8, { timed: true }), kept)
  })
}

t.test('the best checkpoint, those of earlier jobs, renamed ones and one that is being read stay', async t => {
  const { save, pathOf } = run(t, { keepCheckpoints: 1 })
  await save(1, { job: 'earlier' })
  await save(2, { bestStep: 2 })
  renameSync(pathOf(2), `${pathOf(2)}-keep`)
  for (const step of [3, 4]) await save(step, { bestStep: 3 })
  const release = holdCheckpoint(pathOf(4))
  await save(5, { bestStep: 3 })
  t.same(await save(6, { bestStep: 3 }), [1, 2, 3, 4, 6])
  release()
  t.same(await save(7, { bestStep: 7 }), [1, 2, 7])
})

t.test('a checkpoint stays until its successor is whole', async t => {
  const { save } = run(t, { keepCheckpoints: 1 })
  await save(1)
  t.same(await save(2, { lacksState: true }), [1, 2])
  t.same(await save(2), [2])
})

t.test('a job that has returned to an earlier step keeps what it has written since', async t => {
  const { save } = run(t, { keepCheckpoints: 1 })
  await save(50, { generation: 1, generationStart: 0 })
  t.same(await save(20, { generation: 2, generationStart: 10 }), [20])
})

t.test('a branch keeps the checkpoint from which it began', async t => {
  const { save } = run(t, { keepCheckpoints: 1 })
  const fork = { id: 'a', parent: '', generation: 2, step: 12, voters: ['a'] }
  await save(10)
  await save(20, { fork })
  t.same(await save(30, { fork }), [10, 30])
})

t.test('on a full disk, the checkpoints of epochs stay spread over the run, and those of flags stay', async t => {
  let checkpoints = []
  const plan = (flags, missingBytes) => planRetention({ checkpoints, flags, held: new Set(), missingBytes })
  for (let step = 1; step <= 1000; step++) {
    checkpoints.push({ name: checkpointName(step), step, bytes: 1, isTimed: false })
    const { thinned } = plan({}, checkpoints.length - 10)
    checkpoints = checkpoints.filter(checkpoint => !thinned.includes(checkpoint))
  }
  const steps = checkpoints.map(({ step }) => step)
  t.same([steps.length, steps.at(-1)], [10, 1000])
  t.ok(
    steps.every((step, i) => step - (steps[i - 1] ?? 0) <= 200),
    `no gap is over twice the even one: ${steps}`
  )
  t.same(plan({ checkpointEvery: 1 }, 100), { expired: [], thinned: [] })
  t.equal(plan({}, 100).thinned.length, 9)
})

t.test('a job says what its checkpoints will take, if that is much', async t => {
  const first = { step: 50, epoch: 0, position: 500, bytes: 12e9 }
  const forecast = spec => describeForecast({ spec: { epochs: 10, ...spec }, epochSize: 1000, first, freeBytes: 1e12 })
  t.match(forecast({}), 'about 120 GB for 10 more (1.0 TB are free)')
  t.match(forecast({ checkpointEvery: 50 }), 'about 228 GB for 19 more')
  t.match(forecast({ checkpointInterval: 3_600_000 }), 'up to 288 GB a day')
  t.equal(forecast({ keepCheckpoints: 2 }), undefined)
  first.bytes = 1e6
  t.equal(forecast({}), undefined)
})
