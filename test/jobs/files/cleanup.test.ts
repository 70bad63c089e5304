// Tests which checkpoints and job folders a node removes.
import { existsSync, mkdirSync, utimesSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { forgetOrphanedRegisters, markEnded, removeForgotten } from '../../../jobs/files/cleanup.ts'
import { isOld, OldVersions } from '../../../jobs/files/old-versions.ts'
import { jobOf, localJob } from '../../training/job/jobs.ts'

t.test('all but the newest four checkpoints are removed once they have not been read for a minute', async t => {
  let now = 0
  const job = localJob(jobOf(), t.testdir())
  const old = new OldVersions({ now: () => now, setTimer: () => () => {} }, { isBeingRead: () => false, remove() {} })
  for (const checkpoint of [1, 2, 3, 4, 5, 6]) {
    mkdirSync(join(job.folder, `checkpoints/${checkpoint}`), { recursive: true })
    for (const file of ['state.safetensors', 'manifest.json']) {
      const name = `checkpoints/${checkpoint}/${file}`
      writeFileSync(join(job.folder, name), '')
      job.files.set(name, { name, cid: name, bytes: 0 })
    }
  }
  job.files.set('model.onnx', { name: 'model.onnx', cid: '', bytes: 0 })
  const left = async () => {
    await old.remove(job)
    const there = [1, 2, 3, 4, 5, 6].filter(n => existsSync(join(job.folder, `checkpoints/${n}`)))
    t.same(
      [...job.files.keys()],
      [...there.flatMap(n => [`checkpoints/${n}/state.safetensors`, `checkpoints/${n}/manifest.json`]), 'model.onnx']
    )
    return there
  }
  t.same(await left(), [1, 2, 3, 4, 5, 6], 'who follows the job may be about to copy them')
  const release = old.hold(job, 'checkpoints/1/state.safetensors')
  now = 60_000
  t.same(await left(), [1, 3, 4, 5, 6])
  release()
  t.same(await left(), [1, 3, 4, 5, 6], 'its manifest is read next')
  now = 120_000
  t.same(await left(), [3, 4, 5, 6])
  t.ok(isOld(job, 'checkpoints/2/manifest.json'), 'it is not copied again from a node that still offers it')
  t.notOk(isOld(job, 'checkpoints/7/manifest.json'))
  job.result = { state: 'done', message: '', step: 6, samples: 6, finished: 0 }
  t.same(await left(), [3, 4, 5, 6], 'who follows the job copies them at its end')
  now = 180_000
  t.same(await left(), [6], 'of a job that has ended the newest is kept')
  job.files.set('checkpoints/7/manifest.json', { name: 'checkpoints/7/manifest.json', cid: '', bytes: 0 })
  t.notOk(isOld(job, 'checkpoints/6/state.safetensors'), 'the state of the next one may never arrive')
  await job.journal.flush()
})

t.test('a restart does not give old checkpoints another minute', async t => {
  let now = 0
  const job = localJob(jobOf(), t.testdir())
  const old = new OldVersions({ now: () => now, setTimer: () => () => {} }, { isBeingRead: () => false, remove() {} })
  const names = [1, 2, 3, 4, 5].flatMap(n => [`checkpoints/${n}/state.safetensors`, `checkpoints/${n}/manifest.json`])
  for (const name of names) job.files.set(name, { name, cid: name, bytes: 0 })
  old.noteRestart(job)
  await old.remove(job)
  t.same([...job.files.keys()], names)
  now = 10_000
  await old.remove(job)
  t.same([...job.files.keys()], names.slice(2))
  await job.journal.flush()
})

t.test("a script's large checkpoint is removed once the next is complete and nobody reads it", async t => {
  let [now, isBeingRead] = [0, true]
  const job = localJob(jobOf(), t.testdir())
  job.outline.runsScript = true
  const old = new OldVersions({ now: () => now, setTimer: () => () => {} }, { isBeingRead: () => isBeingRead, remove() {} })
  const add = (name: string, bytes: number) => job.files.set(name, { name, cid: name, bytes })
  const first = 'checkpoints/1/state.safetensors'
  const isKeptAt = async (seconds: number) => {
    now = seconds * 1000
    await old.remove(job)
    return job.files.has(first)
  }
  add(first, 1e8)
  add('checkpoints/2/state.safetensors', 1e8)
  t.notOk(isOld(job, first), 'the next one has no manifest yet')
  add('checkpoints/2/manifest.json', 100)
  t.same([await isKeptAt(0), await isKeptAt(1000)], [true, true], 'another node is copying it')
  isBeingRead = false
  old.hold(job, first)()
  t.same([await isKeptAt(1009), await isKeptAt(1010)], [true, false], 'a trainer has time to read it')
  await job.journal.flush()
})

t.test('the folder of an unknown job is removed when it has not been modified for a long time', async t => {
  const names = ['known', 'unknown', 'written', 'recent', 'j1']
  const folder = t.testdir({ known: {}, unknown: {}, written: { 'events.jsonl': '' }, recent: {}, j1: {} })
  const job = localJob(jobOf(), folder)
  job.result = { state: 'done', message: '', step: 6, samples: 6, finished: 0 }
  t.same(await markEnded(folder, name => (name === 'j1' ? job : undefined)), [job])
  const monthAgo = Date.now() / 1000 - 30 * 86_400
  for (const name of names) utimesSync(join(folder, name), monthAgo, name === 'recent' || name === 'j1' ? monthAgo : 0)
  const left = async () => {
    await removeForgotten(folder, name => name === 'known')
    return names.filter(name => existsSync(join(folder, name)))
  }
  t.same(await left(), ['known', 'written', 'recent', 'j1'], 'this node may have been off for as long')
  utimesSync(join(folder, 'j1'), monthAgo, monthAgo)
  t.same(await left(), ['known', 'written', 'recent'], 'sooner where the job has ended')
  await job.journal.flush()
})

t.test('the folder of an unknown job is kept if it holds results', async t => {
  const folder = t.testdir({ model: { 'model.onnx': '' }, inputs: { model: {} } })
  for (const name of ['model', 'inputs']) utimesSync(join(folder, name), 0, 0)
  t.same(await removeForgotten(folder, () => false), { removed: [join(folder, 'inputs')], kept: [join(folder, 'model')] })
  t.ok(existsSync(join(folder, 'model/model.onnx')))
})

t.test('a job counts as ended even if the marker cannot be written, as on a full disk', async t => {
  const job = localJob(jobOf(), t.testdir({ j1: { ended: {} } }))
  job.result = { state: 'done', message: '', step: 6, samples: 6, finished: 0 }
  t.same(await markEnded(t.testdirName, () => job), [job])
  await job.journal.flush()
})

t.test('registers of unknown jobs are removed after an hour', async t => {
  const keys = new Set(['actor/counter/x/1', 'job/j1/3', 'job/gone/2', 'junk'])
  let look = () => {}
  const setTimer = (_: number, callback: () => void) => {
    look = callback
    return () => {}
  }
  const agreement = { keys: () => [...keys], forget: (key: string) => void keys.delete(key) }
  forgetOrphanedRegisters(agreement, job => job === 'j1' || (job === 'j2' && keys.size < 5), { now: () => 0, setTimer })
  keys.add('job/j2/1')
  t.equal(keys.size, 5)
  look()
  t.same([...keys], ['actor/counter/x/1', 'job/j1/3', 'job/j2/1'])
  look()
  t.ok(keys.has('job/j2/1'), 'its job has come to be known meanwhile')
})
