// A script with a constant gradient makes the calculated progress under every strategy, in real processes.
import { renameSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { strategies } from '../../../../training/strategies/index.ts'
import { boundsOf, rules, type Steps } from '../../../experiments/conformance/expected-progress.ts'
import { Cluster, ended, jsonLines, until, Watch } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const STEPS = 240
const STEP_SECONDS = 0.02
/** The job takes few steps while a trainer starts. */
const WAITING_SECONDS = 0.5
const PAUSE_MS = 1500
t.setTimeout(3_600_000)

const cluster = await Cluster.create(t, { fullSpeed: true })
const pace = join(cluster.folder, 'pace.json')
if (!skip) {
  for (const name of 'abc')
    await cluster.join(name, ['--python', python, '--pass-env', 'TEST_NODE'], { address: '127.0.0.1', enter: [], env: { TEST_NODE: name } })
  await cluster.members(3)
}

function setPace(others: number, c: number | null = others): void {
  writeFileSync(`${pace}.new`, JSON.stringify({ a: others, b: others, c }))
  renameSync(`${pace}.new`, pace)
}

// A script cannot use `demo`.
for (const name of [...strategies.keys()].filter(name => name !== 'demo')) {
  t.test(`${name} with equal trainers, a straggler, a pause, a loss and a join`, { skip, timeout: 300_000 }, async t => {
    const [first, , last] = cluster.nodes
    const rule = rules[name]
    const options = Object.entries(rule.options ?? {}).flatMap(option => ['--strategy-option', option.join('=')])
    const flags = ['--node', join(cluster.folder, 'a'), '--strategy', name, ...options, '--log-every', '1', '--json', '--detach']
    setPace(STEP_SECONDS)
    const command = cluster.command(['train', 'constant.py', ...flags, '--', String(STEPS), pace], {}, ['env', '-C', import.meta.dirname])
    await ended(command.child)
    const job = jsonLines(command.output()).find(line => line.job !== undefined)?.job
    if (job === undefined) throw new Error(command.output())
    const watch = new Watch(first.client, job)
    const metrics = () => watch.events.filter(event => event.type === 'metrics').sort((a, b) => a.time - b.time)
    const trainers = () => new Set(metrics().map(({ trainer }) => trainer))

    await until('equal steps', () => trainers().size === 3 && watch.step() >= 30)
    setPace(STEP_SECONDS, 10 * STEP_SECONDS)
    const since = Date.now()
    await until("the straggler's steps", () => metrics().filter(({ node, time }) => node === last.peer && time > since).length >= 10)
    setPace(STEP_SECONDS, null)
    await new Promise(resolve => setTimeout(resolve, PAUSE_MS))
    setPace(WAITING_SECONDS, STEP_SECONDS * 10)
    const resumedAt = Date.now()
    await until('steps after the pause', () => metrics().filter(({ node, time }) => node === last.peer && time > resumedAt).length >= 2)
    const before = trainers()
    process.kill((await last.client.status()).trainers.find(trainer => trainer.job === job)!.pid, 'SIGKILL')
    const lostAt = Date.now()
    const joiner = await until('a new trainer', () => metrics().find(({ trainer }) => !before.has(trainer)))
    setPace(STEP_SECONDS)
    await watch.over

    t.match(await first.client.job(job), { state: 'done' })
    const run: Steps = {
      steps: metrics().map(({ trainer, step, time }) => ({ trainer, step, trainers: time > lostAt && time < joiner.time ? 2 : 3 })),
      staleness: { all: metrics().map(({ staleness = 0 }) => staleness) }
    }
    const progress = Number(/progress ([\d.]+)/.exec(JSON.stringify(watch.events))?.[1])
    // Steps are on their way at the loss, at the join and at the end.
    const [least, most] = boundsOf(rule, run, 3)
    t.ok(progress >= least && progress <= most, `the progress is ${progress}, expected ${least} to ${most}`)
  })
}
