// Starts real nodes on stand-in GPUs, and counts what their trainers do while a job runs.
import type { Test } from 'tap'
import type { JobSpec } from '../../training/index.ts'
import { type Cluster, type ClusterNode, spec, until, Watch } from '../processes/cluster.ts'
import { type Counts, StandInGpus, type StandInOptions, subtract } from './stand-in.ts'

export const TIMEOUT_MS = 240_000
/** The size of the gradients of the model that {@link train} trains. */
export const MODEL_BYTES = 4 * (785 * 64 + 65 * 10)
export const BATCH_BYTES = 4 * 4 * (28 * 28 + 1)
/** The least number of steps that {@link countSteps} counts. */
export const STEPS = 10

export type GpuNode = ClusterNode & { gpus: StandInGpus }

export async function joinWithGpus(cluster: Cluster, name: string, options: StandInOptions): Promise<GpuNode> {
  const gpus = new StandInGpus(cluster.folder, options)
  const node = await cluster.join(name, ['--gpus', String(gpus.uuids.length)], { address: '127.0.0.1', enter: [], env: gpus.env })
  const offered = async () => (await node.client.status()).members.find(({ peer }) => peer === node.peer)?.devices ?? []
  await until(`the GPUs of ${name}`, async () => (await offered()).filter(({ kind }) => kind === 'gpu').length === gpus.uuids.length)
  return { ...node, gpus }
}

/** Starts a job whose first epoch outlasts the test, so that no evaluation or checkpoint adds to its copies. */
export async function train(t: Test, node: ClusterNode, overrides: Partial<JobSpec>): Promise<Watch> {
  t.setTimeout(2 * TIMEOUT_MS)
  const model = { model: 'mlp?hidden=64', data: 'digits?train=60000&test=8', batch: 4, optimizer: { name: 'adamw' as const, clipNorm: 1 } }
  const { job } = await node.client.submit(spec({ ...model, logEvery: 1, where: { device: 'gpu' }, ...overrides }))
  return new Watch(node.client, job)
}

/** Waits until the job trains with `trainers` trainers. Returns the counts of this node's trainers over the next steps, and their paths. */
export async function countSteps(node: GpuNode, watch: Watch, trainers: number): Promise<(Counts & { exchange?: string })[]> {
  const steps = async (count: number): Promise<void> => {
    const target = watch.step() + count
    await until(`step ${target}`, () => watch.step() >= target, TIMEOUT_MS)
  }
  await until(`${trainers} trainers`, () => watch.generations().at(-1) === trainers, TIMEOUT_MS)
  // The first steps of a generation upload the parameters and the optimizer's state.
  await steps(5)
  const before = node.gpus.counts()
  // The reports of the steps arrive late, so twice as many are awaited.
  await steps(2 * STEPS)
  const after = node.gpus.counts()
  const of = (all: Counts[], pid: number): Counts => all.find(counts => counts.pid === pid)!
  return (await node.client.status()).trainers.map(({ pid, exchange }) => ({ ...subtract(of(after, pid), of(before, pid)), exchange }))
}

export function logOf(watch: Watch): string {
  return watch.events.flatMap(event => (event.type === 'log' ? event.message : [])).join('\n')
}
