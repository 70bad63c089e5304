// The reported sample counts are compared with what the weights of a one-hot model say, while real nodes are killed and added. This file
// starts the mesh that the tests of one process share.
import { join } from 'node:path'
import t, { type Test } from 'tap'
import type { JobEvent } from '../../node/service-types.ts'
import type { JobSpec } from '../../training/index.ts'
import { Cluster, until, Watch } from '../processes/cluster.ts'
import { type Applied, oneHotJob, readApplied } from './one-hot.ts'

export const SAMPLES = 720

t.setTimeout(1_200_000)
export const cluster = await Cluster.create(t)
export const base = await oneHotJob(join(cluster.folder, 'small'), SAMPLES)
/** The tests act through this node, which is never killed. */
export const { client } = await cluster.join('first')
export const others = await Promise.all([cluster.join('second'), cluster.join('third')])
export const strategiesUnderKill = new Set<string>()
let started = 0

export function newNodeName(): string {
  return `node${++started}`
}

/** Submits a job and waits until three trainers have reported steps. */
export async function start(spec: JobSpec): Promise<{ job: string; watch: Watch }> {
  await cluster.members(3)
  const { job } = await client.submit(spec)
  const watch = new Watch(client, job)
  await until('three trainers to train', () => trainersOf(watch.events).size >= 3)
  return { job, watch }
}

/** Kills a node, adds a new one, and waits until its trainer has trained. */
export async function replaceNode(job: string, watch: Watch): Promise<void> {
  strategiesUnderKill.add((await client.job(job)).spec.strategy)
  const before = trainersOf(watch.events)
  const victim = others.shift()!
  others.push(await cluster.replace(victim, newNodeName(), watch))
  await watch.event('the new trainer to train', e => e.type === 'metrics' && !before.has(e.trainer))
}

export async function waitForEpochs(watch: Watch, count: number): Promise<void> {
  const from = watch.epochs().size
  await until(`${count} more epochs`, () => watch.epochs().size >= from + count)
}

/** Waits for the end of a job. Returns its last checkpoint, and the number of samples that it reports. */
export async function outcome(job: string, watch: Watch): Promise<Applied & { samples: number }> {
  await watch.over
  return { ...(await readApplied(client, job, join(cluster.folder, 'runs', job))), samples: (await client.job(job)).samples }
}

function trainersOf(events: JobEvent[]): Set<string> {
  return new Set(events.flatMap(e => (e.type === 'metrics' ? [e.trainer] : [])))
}

export function assertEachEventOnce(t: Test, events: JobEvent[]): void {
  const keys = events.flatMap(e => {
    if (e.type === 'epoch') return [`epoch ${e.epoch} with ${e.duplicated} duplicates`]
    if (e.type === 'evaluation') return [`evaluation at step ${e.step} of epoch ${e.epoch}`]
    return e.type === 'checkpoint' ? [`checkpoint ${e.name}`] : []
  })
  const repeats = keys.filter((key, i) => keys.indexOf(key) !== i)
  t.same(repeats, [], 'no event is repeated')
}
