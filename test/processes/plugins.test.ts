// Plug-ins travel with their jobs to the nodes that allow them, and their failures end only their jobs.
import { copyFileSync, existsSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import type { JobSpec } from '../../training/index.ts'
import { failingStrategy, guideFiles } from '../training/plugins/modules.ts'
import { Cluster, ended, jsonLines, spec, Watch } from './cluster.ts'

const cluster = await Cluster.create(t, { fullSpeed: true })
const path = (name: string) => join(cluster.folder, name)
function write(name: string, code: string): string {
  writeFileSync(path(name), code)
  return path(name)
}
for (const [name, code] of Object.entries(guideFiles)) write(name, code)
const a = await cluster.join('a', ['--allow-plugins'])
const [b, plain] = await Promise.all([cluster.join('b', ['--allow-plugins']), cluster.join('plain')])
await cluster.members(3)

async function train(...flags: string[]) {
  const { child, output } = cluster.command(['train', '--json', '--node', path('a'), ...flags])
  await ended(child)
  return { code: child.exitCode, output: output(), events: jsonLines(output()) }
}

async function run(change: Partial<JobSpec>) {
  const { job } = await a.client.submit(spec({ data: 'digits?train=256&test=64', epochs: 1, trainers: 1, ...change }))
  await new Watch(a.client, job).over
  return await a.client.job(job)
}

t.test('a strategy, a codec and an optimizer train on the nodes that allow them, and resume from the run folder', async t => {
  const out = path('run')
  const plugins = ['--strategy', path('mine.ts'), '--strategy-option', 'h=2', '--codec', `${path('stride.ts')}:2`]
  const optimizer = ['--optimizer', write('moved.ts', guideFiles['signum.ts']), '--lr', '0.002']
  const job = ['--model', 'mlp?hidden=16', '--data', 'digits?train=1024&test=200', '--batch', '16', '--epochs', '1', '--out', out]
  const { code, output, events } = await train(...job, ...plugins, ...optimizer)
  t.equal(code, 0, 'the job succeeds', { output })
  t.match(output, /cannot run this job, which needs a node that was started with --allow-plugins/)
  t.equal(events.findLast(event => event.type === 'generation').members.length, 2)
  const { job: id, step, accuracy } = events.find(event => event.type === 'result')
  t.ok(accuracy > 0.25, `the accuracy is ${accuracy}`)
  t.ok(existsSync(path(`b/jobs/${id}/model/stride.codec.cjs`)), 'the other node has received the bundle')
  t.notOk(existsSync(path(`plain/jobs/${id}/model`)), 'the node without the flag has not')

  rmSync(path('moved.ts'))
  t.match(await train('--resume', out, '--epochs', '2'), { code: 2, output: /if you trust it, pass --allow-plugins/ })
  const resumed = await train('--resume', out, '--epochs', '2', '--allow-plugins')
  t.match(resumed.events.at(-1), { type: 'result', state: 'done', step: 2 * step }, 'it resumes', { output: resumed.output })
})

t.test('a plug-in that is refused, throws or hangs gets one line, and the nodes keep running', async t => {
  await t.rejects(plain.client.submit(spec({ strategy: path('mine.ts') })), {
    exitCode: 2,
    message: /start the nodes with --allow-plugins/
  })
  await t.rejects(run({ strategy: write('exits.ts', 'process.exit(3)') }), { exitCode: 2, message: /ended the process \(exit code 3\)$/ })
  await t.rejects(run({ strategy: path('signum.ts') }), { exitCode: 2, message: /^the strategy signum.ts is not a strategy/ })
  const mistakes: [string, RegExp][] = [
    ["throw new Error('no')", /^the strategy late.strategy.cjs threw in step\(\) on the event 'gradients' at late.ts:5: Error: no$/],
    ["return [{ type: 'fill', into: { arena: 'landing', offset: 1e9, length: 1 }, value: 0 }]", /returned an effect that cannot be run/],
    ['for (;;);', /did not return within 4 s in step\(\)/]
  ]
  for (const [code, message] of mistakes) {
    t.match(await run({ strategy: write('late.ts', failingStrategy(code)) }), { state: 'failed', message })
  }
  copyFileSync(new URL('../../examples/relay.ts', import.meta.url), path('relay.ts'))
  t.match(await run({ strategy: path('relay.ts'), trainers: 2 }), { state: 'done' }, 'an asynchronous plug-in trains afterwards')
  for (const node of [a, b, plain]) t.equal(node.process.exitCode, null)
})
