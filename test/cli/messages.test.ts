// The lines of a script's job, and the remedies that messages name.
import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { withShareDataAdvice, withSharingAdvice } from '../../files/sharing/advice.ts'
import type { JobEvent } from '../../node/service-types.ts'
import { describeUnsent } from '../../training/trainer/script/start-up.ts'
import { until } from '../processes/cluster.ts'
import { TestWorld } from './world.ts'

const job = 'job-1'
const info = (message: string): JobEvent => ({ type: 'log', level: 'info', message, node: 'a', host: 'a' })

async function submitted(t: Test, events: JobEvent[]) {
  const world = new TestWorld()
  t.teardown(() => world.close())
  writeFileSync(join(world.cwd, 'train.py'), '')
  return { world, node: await world.node('node', { events }) }
}

t.test("mesh train leaves routine notes to a script's log", async t => {
  const summary = ['project: 1 file', 'model: train.py trains 5 parameters', 'loop: 1 epoch']
  const notes = [
    ...summary,
    'warm start: a spare process had loaded PyTorch',
    'the loss is a mean over the labels',
    'installing 2 packages'
  ]
  const checkpoints = [1, 2].map((step): JobEvent => ({ type: 'checkpoint', job, step, name: String(step) }))
  const { world, node } = await submitted(t, [...notes.map(info), ...checkpoints, { type: 'state', job, state: 'failed', message: 'x' }])
  const submit = node.submit.bind(node)
  node.submit = async spec => ({ ...(await submit(spec)), model: summary })
  await world.mesh('train', 'train.py')
  t.match(world.stdout.lines, { ...[summary[0], /results in/, 'a: installing 2 packages', /checkpoint at step 1/], length: 4 })
  world.stdout.text = ''
  await world.mesh('logs', job)
  for (const line of [...notes, 'checkpoint at step 2']) t.match(world.stdout.text, line)
})

t.test('after mesh stop, the run folder of a command that had stopped following is named, and is not shown as running', async t => {
  const { world } = await submitted(t, [])
  await world.mesh('train', 'train.py', '--detach', '--env', 'TOKEN=secret')
  const run = join(world.cwd, 'runs/first')
  mkdirSync(run, { recursive: true })
  writeFileSync(join(run, 'config.json'), JSON.stringify({ job, spec: { model: 'train.py' } }))
  writeFileSync(join(run, 'metrics.jsonl'), `${JSON.stringify({ type: 'state', job, state: 'running' })}\n`)
  const ui = world.mesh('ui', 'runs', '--port', '0', '--json')
  await world.stdout.shows('"url"')
  const { url, token } = JSON.parse(world.stdout.lines.at(-1)!)
  const state = async () => {
    const response = await fetch(new URL('/v1/jobs/first', url), { headers: { authorization: `Bearer ${token}` } })
    return ((await response.json()) as { state: string }).state
  }
  t.equal(await state(), 'running')
  await world.mesh('stop', job)
  t.equal(world.stdout.lines.at(-1), 'resume with: npx mesh train --resume runs/first --env TOKEN')
  // The server asks the node at most once in a second.
  await until('the run to be shown as stopped', async () => (await state()) === 'stopped')
  world.interrupt()
  await ui
})

t.test('a node that lacks data is told how to get it', async t => {
  t.equal(
    withShareDataAdvice("there is no file or folder 'table.csv': searched /srv; check the path"),
    "there is no file or folder 'table.csv': searched /srv; to send the data from the submitting machine, pass --share-data"
  )
  t.match(
    withSharingAdvice("NoSuchFile: [ONNXRuntimeError] : 3 : NO_SUCHFILE : Load model from a.onnx failed. File doesn't exist"),
    '--share'
  )
  const cwd = t.testdir({ 'here.bin': '' })
  const advice = (error: string) => describeUnsent(`Python raised ${error}`, ['here.bin', 'data/a.png', 'models/my.db'], cwd)
  t.match(advice('RuntimeError: cannot map my.db'), /pass --share models\/my.db$/)
  t.match(advice("AttributeError: 'NoneType' object has no attribute 'shape'"), /such as in data, models, pass --share PATH$/)
  t.equal(advice("ModuleNotFoundError: No module named 'net'"), undefined)
})
