/**
 * Trains a script on four nodes that an emulated link joins, of which one is four times slower.
 *
 *   npm run bench -- asynchronous [--parts simulation,churn]
 *
 * `simulation` compares the time of each run with what `mesh compare` predicts for it. `churn` kills and restarts a node once a minute, and
 * compares the samples that the job trains with those that its living trainers would have trained alone.
 *
 * It needs root, iproute2, a C compiler and PyTorch.
 */
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { jobOf } from '../experiments/compare/real-run.ts'
import { Tally } from '../experiments/compare/tally.ts'
import { compare, type ExperimentSettings, type RunSpec } from '../experiments/index.ts'
import { isFinal, type JobEvent } from '../node/service-types.ts'
import { withLink } from '../test/hosts/index.ts'
import { findPython } from '../test/interop/support/programs.ts'
import { Cluster } from '../test/processes/cluster.ts'

const { values } = parseArgs({ options: { parts: { type: 'string', default: 'simulation,churn' } } })
const { path: python, skip } = findPython('torch')
if (skip) throw new Error(skip)

const LINK = { hosts: 4, megabits: 100, delayMs: 10 }
const SLOWDOWN = 4
const MS_PER_SAMPLE = 20
/** The steps of the runs that are simulated, and of those with churn, which take about two minutes. */
const [SHORT_STEPS, LONG_STEPS] = [32, 520]
const [FIRST_KILL_MS, KILL_INTERVAL_MS] = [15_000, 60_000]
const ASYNCHRONOUS: ExperimentSettings['strategies'] = [
  { strategy: 'async-diloco', options: { h: 16, grace: 0 } },
  { strategy: 'decoupled-diloco', options: { h: 16 } }
]

type Step = Extract<JobEvent, { type: 'metrics' }>

const settings: ExperimentSettings = {
  script: join(import.meta.dirname, 'asynchronous/train.py'),
  project: join(import.meta.dirname, 'asynchronous'),
  args: [String(SHORT_STEPS), String(MS_PER_SAMPLE)],
  strategies: ['allreduce', { strategy: 'diloco', options: { h: 8 } }, ...ASYNCHRONOUS],
  trainers: LINK.hosts,
  delays: [`straggler:${SLOWDOWN}`],
  network: `${LINK.delayMs}ms/${LINK.megabits / 1000}gbps`,
  seeds: 1
}

const cluster = await Cluster.create({ teardown: close => process.once('exit', close) }, { fullSpeed: true })
const parts = values.parts.split(',')
const strategies = parts.includes('simulation') ? settings.strategies : ASYNCHRONOUS
const { runs } = await compare({ ...settings, strategies, baselines: false }, { python, out: join(cluster.folder, 'simulated') })

await withLink(LINK, cluster.folder, async hosts => {
  // Shared memory would let the gradients bypass the link.
  const flags = ['--fabric', 'stream', '--no-mdns', '--python', python]
  const startNode = (i: number) =>
    cluster.join(`host${i}`, [...flags, '--pass-env', 'SLOWDOWN'], { ...hosts[i]!, env: { SLOWDOWN: String(i === 0 ? SLOWDOWN : 1) } })
  try {
    for (const i of hosts.keys()) await startNode(i)
    if (parts.includes('simulation')) {
      console.log('| strategy | real, s | simulated, s | error |\n| --- | --- | --- | --- |')
      for (const { spec, time } of runs) {
        const real = (await train(spec)).tally.result().time
        console.log(`| ${spec.strategy} | ${(real / 1000).toFixed(1)} | ${(time / 1000).toFixed(1)} | ${percent(time / real - 1)} |`)
      }
    }
    if (parts.includes('churn')) {
      console.log('| strategy | seconds | kills | samples | of the living trainers | of all four |\n| --- | --- | --- | --- | --- | --- |')
      for (const { spec } of runs.slice(-ASYNCHRONOUS.length)) await measureChurn(spec, startNode)
    }
  } finally {
    await cluster.close()
  }
})

function percent(share: number): string {
  return `${(100 * share).toFixed(0)} %`
}

/** @param onStep - is awaited before the next event is read */
async function train(spec: RunSpec, onStep?: (step: Step) => Promise<void>): Promise<{ tally: Tally; steps: Step[] }> {
  await cluster.members(LINK.hosts)
  const signal = AbortSignal.timeout(300_000)
  const { client } = cluster.nodes[0]!
  const { job } = await client.submit({ ...(await jobOf({ ...spec, churn: undefined }, signal)), onSplit: 'wait' }, { signal })
  const [tally, steps] = [new Tally(job, spec), [] as Step[]]
  for await (const event of client.follow(job, { signal })) {
    tally.add(event)
    if (event.type === 'metrics') {
      steps.push(event)
      await onStep?.(event)
    }
    if (event.type !== 'state' || !isFinal(event.state)) continue
    if (event.state !== 'done') throw new Error(`${spec.strategy} ended as ${event.state}: ${event.message}`)
    break
  }
  return { tally, steps }
}

async function measureChurn(short: RunSpec, startNode: (index: number) => Promise<unknown>): Promise<void> {
  const spec = { ...short, args: [String(LONG_STEPS), String(MS_PER_SAMPLE)], churn: { mtbf: KILL_INTERVAL_MS, repair: 0 } }
  let [kills, nextKill] = [0, Number.NaN]
  const { tally, steps } = await train(spec, async ({ time }) => {
    if (Number.isNaN(nextKill)) nextKill = time + FIRST_KILL_MS
    if (time < nextKill) return
    nextKill += KILL_INTERVAL_MS
    const victim = 1 + (kills++ % (LINK.hosts - 1))
    await cluster.nodes[victim]!.kill()
    await startNode(victim)
  })
  // A trainer lives from the start of its first step to its last step, or to the job's end unless it was killed.
  const end = Math.max(...steps.map(({ time }) => time))
  const trainers = [...Map.groupBy(steps, ({ trainer }) => trainer).values()].sort((a, b) => a.at(-1)!.time - b.at(-1)!.time)
  const { time, samples } = tally.result()
  const samplesPerMs = (node: string | undefined): number =>
    spec.batch / (spec.computeMs + (node === cluster.nodes[0]!.peer ? (SLOWDOWN - 1) * MS_PER_SAMPLE * spec.batch : 0))
  const alone = trainers.reduce((sum, own, i) => {
    const living = (i < kills ? own.at(-1)!.time : end) - own[0]!.time + own[0]!.computeMs
    return sum + living * samplesPerMs(own[0]!.node)
  }, 0)
  const withoutKills = cluster.nodes.reduce((sum, { peer }) => sum + time * samplesPerMs(peer), 0)
  const ratios = `${percent(samples / alone)} | ${percent(samples / withoutKills)}`
  console.log(`| ${spec.strategy} | ${(time / 1000).toFixed(0)} | ${kills} | ${samples} | ${ratios} |`)
}
