// Stops, kills and resumes a pipeline whose stages are on different nodes. Its engine is a linear model, so it needs no Python.
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { earlierRun } from '../../../library/run-folder.ts'
import { SavedTensors } from '../../../training/checkpoint/part-files.ts'
import { readSavedRun, statePaths } from '../../../training/checkpoint/saved-run.ts'
import type { JobSpec } from '../../../training/index.ts'
import { Cluster, type ClusterNode, ended, spec, until, Watch } from '../../processes/cluster.ts'

const TIMEOUT_MS = 300_000
t.setTimeout(4 * TIMEOUT_MS)

const ENGINE = fileURLToPath(new URL('../../training/trainer/split-engine.ts', import.meta.url))
const JOB: Partial<JobSpec> = {
  ...{ engine: 'split', model: 'none', data: 'digits?train=200&test=10', batch: 4, epochs: 1000, logEvery: 1, lr: 0.001 },
  optimizer: { name: 'adam' }
}

async function weightsOf(run: string): Promise<Float32Array> {
  const { checkpoint } = earlierRun(run)
  const saved = await readSavedRun({ state: join(checkpoint, 'state.safetensors'), manifest: join(checkpoint, 'manifest.json') })
  const weights = new Float32Array(6)
  const ranges = Array.from(weights, (_, offset) => ({ name: `w${offset}`, shape: [1], offset, size: 1, arena: 'parameters' as const }))
  await (await SavedTensors.open(statePaths(saved), saved)).load(ranges, { parameters: weights, optimizer: weights, state: weights })
  return weights
}

t.test('a pipeline is saved when a node leaves and when it is stopped, and returns to a copy after a kill', async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const machine = { address: '127.0.0.1', enter: [], env: { SPLIT_ENGINE_STEP_MS: '100' } }
  const start = (name: string) => cluster.join(name, ['--engine-module', ENGINE], machine)
  const live = [await start('n0')]
  live.push(...(await Promise.all(['n1', 'n2', 'n3'].map(start))))
  await cluster.members(4)
  const { job } = await live[0]!.client.submit(spec({ ...JOB, pipeline: 2, trainers: 2, checkpointEvery: 1_000_000 }))

  /** Waits until both stages train beyond a step, and returns the node of the second one. */
  const trainsBeyond = async (step: number): Promise<ClusterNode> =>
    await until(
      `a step after ${step}`,
      async () => {
        const status = await live[0]!.client.job(job)
        const holders = status.members.map(({ peer }) => live.find(node => node.peer === peer))
        const isWhole = holders.length === 2 && !holders.includes(undefined)
        return isWhole && status.step > step ? holders[status.members.findIndex(({ part }) => part === 1)] : undefined
      },
      TIMEOUT_MS
    )
  const remove = (node: ClusterNode) => live.splice(live.indexOf(node), 1)

  const leaving = await trainsBeyond(5)
  remove(leaving)
  leaving.process.kill('SIGTERM')
  await ended(leaving.process)
  const saved = Number(/is saved at step (\d+), also on another node/.exec(leaving.output())?.[1])
  t.ok(saved > 5, 'the node that leaves has saved the job', { output: leaving.output() })

  const killed = await trainsBeyond(saved + 5)
  live.push(await start('n4'))
  remove(killed)
  await killed.kill()
  const watch = new Watch(live[0]!.client, job)
  const messages = () => watch.events.flatMap(event => (event.type === 'log' ? [event.message] : [])).join('\n')
  await until('the rollback', () => messages().includes(`returns to its checkpoint at step ${saved} and loses`), TIMEOUT_MS)
  await trainsBeyond(saved + 5)

  await live[0]!.client.stop(job)
  await watch.over
  const { state, step, message } = await live[0]!.client.job(job)
  t.same([state, message], ['stopped', 'stopped'])

  const mesh = async (...args: string[]) => {
    const { child, output } = cluster.command([...args, '--node', join(cluster.folder, live[0]!.name)])
    await ended(child)
    if (child.exitCode !== 0) throw new Error(`mesh ${args[0]} ended with ${child.exitCode}: ${output()}`)
  }
  const [run, reference] = [join(cluster.folder, 'run'), join(cluster.folder, 'reference')]
  await mesh('fetch', job, '--out', run)
  t.match(earlierRun(run).checkpoint, new RegExp(`0${step}-\\d+$`))
  await mesh('train', '--resume', run, '--pipeline', '3', '--trainers', '3', '--steps', String(step + 5))

  const { job: unsplit } = await live[0]!.client.submit(spec({ ...JOB, trainers: 1, steps: step + 5 }))
  await new Watch(live[0]!.client, unsplit).over
  await mesh('fetch', unsplit, '--out', reference)
  const [actual, expected] = await Promise.all([run, reference].map(weightsOf))
  const difference = Math.max(...actual!.map((weight, i) => Math.abs(weight - expected![i]!)))
  t.ok(difference < 1e-6, `the weights differ by ${difference} from those of one trainer`)
})
