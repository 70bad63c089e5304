// The life of a node's spares, with a program that only sleeps in place of the engine.
import { existsSync } from 'node:fs'
import t, { type Test } from 'tap'
import { silentLogger } from '../../../common/index.ts'
import { DELAY_AFTER_JOB_MS, SPARE_LIFETIME_MS, type SpareRecipe } from '../../../jobs/python/spare-core.ts'
import { Spares } from '../../../jobs/python/spares.ts'
import { ManualClock } from '../../manual-clock.ts'
import { until } from '../../processes/cluster.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython()
const GB = 2 ** 30
const command = { python, args: ['-c', 'import time; time.sleep(600)'], env: { ...process.env, TMPDIR: undefined, HF_TOKEN: 'first' } }
const recipe: SpareRecipe = { command, settings: { file: 'train.py', seed: 1 }, imports: [], cores: [0] }

function node(t: Test) {
  const clock = new ManualClock()
  const machine = { freeBytes: 12 * GB, totalBytes: 16 * GB, busyCores: 4 }
  const activity = () => ({ cpu: { cores: 4, busySeconds: (machine.busyCores * clock.now()) / 1000 } })
  const spares = new Spares({ clock, logger: silentLogger, stopping: new AbortController().signal, memory: () => machine, activity })
  t.teardown(() => spares.close())
  const pids = async () => (await spares.status()).map(({ pid }) => pid)
  const afterJob = async (): Promise<number> => {
    spares.prepare('cpu:0', 'ada', recipe)
    spares.release('cpu:0')
    await clock.advance(DELAY_AFTER_JOB_MS)
    return (await pids())[0]!
  }
  return { clock, machine, spares, pids, afterJob }
}

function ended(pid: number): Promise<unknown> {
  return until('the spare to end', () => !existsSync(`/proc/${pid}`))
}

t.test('a spare takes no core from a job, starts after it, and expires', { skip }, async t => {
  const { clock, spares, pids } = node(t)
  spares.prepare('cpu:0', 'ada', recipe)
  await clock.advance(60_000)
  t.same(await pids(), [])
  spares.release('cpu:0')
  await clock.advance(DELAY_AFTER_JOB_MS)
  const [status] = await spares.status()
  t.match(status, { device: 'cpu:0', owner: 'ada', script: 'train.py', expiresInMs: SPARE_LIFETIME_MS - DELAY_AFTER_JOB_MS })
  await clock.advance(status!.expiresInMs)
  t.same(await pids(), [])
  await ended(status!.pid)
})

t.test('after a job, a spare waits while the results keep the machine busy', { skip }, async t => {
  const { clock, machine, spares, pids } = node(t)
  spares.prepare('cpu:0', 'ada', recipe)
  spares.release('cpu:0')
  await clock.advance(2000)
  t.same(await pids(), [])
  machine.busyCores = 0
  await clock.advance(1500)
  t.equal((await pids()).length, 1)
})

t.test('during a job, each idle core starts one spare, which a restart takes', { skip }, async t => {
  const { clock, machine, spares, pids } = node(t)
  machine.busyCores = 3
  for (const device of ['gpu:0', 'gpu:1']) spares.prepare(device, 'ada', recipe)
  await clock.advance(5000)
  const [first, ...others] = await pids()
  t.same(others, [])
  spares.release('gpu:0')
  spares.expect('gpu:0', 'ada')
  const { address } = await spares.take('gpu:0', 'ada', recipe)
  t.same([address?.pid, spares.takenBy('gpu:0')], [first, first])
  t.same(await spares.take('gpu:0', 'ada', recipe), { difference: undefined }, 'it serves one job')
  spares.release('gpu:0')
  await ended(first!)
  await until('its folder to be deleted', () => !existsSync(address!.temporary))
})

t.test('a trial that follows at once does not wait for the delay', { skip }, async t => {
  const { spares } = node(t)
  spares.prepare('cpu:0', 'ada', recipe)
  spares.release('cpu:0')
  spares.expect('cpu:0', 'ada')
  t.ok((await spares.take('cpu:0', 'ada', recipe)).address)
})

t.test('a spare gives way when memory runs short, and none starts without room', { skip }, async t => {
  const { clock, machine, pids, afterJob } = node(t)
  const pid = await afterJob()
  machine.freeBytes = 2 * GB
  await clock.advance(250)
  await ended(pid)
  machine.freeBytes = 12 * GB
  await clock.advance(60_000)
  t.same(await pids(), [], 'it does not come back')
  machine.freeBytes = 3 * GB
  t.equal(await afterJob(), undefined)
})

t.test("a spare ends when another person's job or one with other settings comes, and when its node closes", { skip }, async t => {
  const { spares, afterJob } = node(t)
  const withToken = { ...recipe, command: { ...command, env: { ...command.env, HF_TOKEN: 'second' } } }
  const endings: [() => unknown, unknown][] = [
    [() => spares.expect('cpu:0', 'bob'), undefined],
    [() => spares.take('cpu:0', 'bob', recipe), { difference: undefined }],
    [() => spares.take('cpu:0', undefined, recipe), { difference: undefined }],
    [() => spares.take('cpu:0', 'ada', withToken), { difference: 'the previous job had another value of the variable HF_TOKEN' }],
    [
      () => spares.take('cpu:0', 'ada', { ...recipe, command: { ...command, python: 'other' } }),
      { difference: 'the previous job had another interpreter' }
    ],
    [
      () => spares.take('cpu:0', 'ada', { ...recipe, command: { ...command, memory: GB } }),
      { difference: 'the previous job had another value of --memory' }
    ],
    [() => spares.close(), undefined]
  ]
  for (const [end, answer] of endings) {
    const pid = await afterJob()
    t.ok(existsSync(`/proc/${pid}`))
    t.strictSame(await end(), answer)
    await ended(pid)
  }
})
