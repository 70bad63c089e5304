import { mkdirSync, utimesSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { elapsedOf } from '../../web/dashboard/app/format.ts'
import { settingsOf } from '../../web/dashboard/app/settings.ts'
import { type FindJob, RunFolders } from '../../web/run-folders.ts'

const START = 1.7e12
const reports = [10, 135].map(step => ({ type: 'metrics', trainer: 'a', step, epoch: 0, samples: step, time: START + 100 * step }))
const done = { type: 'state', state: 'done' }

async function statusOf(t: Test, config: object, events: object[], findJob?: FindJob) {
  const folder = join(t.testdir(), 'run')
  mkdirSync(folder)
  writeFileSync(join(folder, 'config.json'), JSON.stringify({ job: 'j', spec: { model: 'mlp', logEvery: 10 }, ...config }))
  writeFileSync(join(folder, 'metrics.jsonl'), events.map(event => `${JSON.stringify(event)}\n`).join(''))
  utimesSync(join(folder, 'metrics.jsonl'), new Date(START), new Date(START))
  return await (await RunFolders.open([folder], undefined, findJob)).job('run')
}

t.test("a folder has the step and the times of its job's result, and not those of the last trainer that has reported", async t => {
  const ended = { submitted: START - 60_000, finished: START + 15_000, runSeconds: 16, step: 117 }
  const status = await statusOf(t, { ended, fetched: new Date().toISOString() }, [...reports, done])
  t.has(status, ended)
  t.equal(elapsedOf(status), 16)
})

t.test('a folder that an earlier release has fetched lasts from its first report to its last', async t => {
  t.equal(elapsedOf(await statusOf(t, { fetched: new Date().toISOString() }, [...reports, done])), 12.5)
})

t.test('an option that was not given equals its default', async t => {
  const [left, given] = [{}, { accumulate: 1, slice: 60_000 }].map(spec => ({ spec: { model: 'mlp', ...spec } }))
  t.same(settingsOf(await statusOf(t, left!, [done])), settingsOf(await statusOf(t, given!, [done])))
})

t.test('a folder that is no longer written has the state of its node, and is stopped only if no node knows the job', async t => {
  const running = await statusOf(t, {}, reports, async job => ({ job, state: 'running', step: 900 }))
  t.match(running, { job: 'run', state: 'running', step: 900, message: /^this folder ends at step 135; .* mesh fetch j --out / })
  t.match(await statusOf(t, {}, reports, async () => ({ state: 'failed', message: 'no memory' })), {
    state: 'failed',
    message: /^no memory; /
  })
  t.match(await statusOf(t, {}, reports, async () => undefined), { state: 'stopped', step: 135 })
})
