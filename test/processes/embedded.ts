import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { Test } from 'tap'
import { startEmbedded } from '../../node/index.ts'
import type { JobEvent, RunningNode } from '../../node/service-types.ts'
import { type JobSpec, readSafetensors } from '../../training/index.ts'
import { defaults } from './defaults.ts'

export { defaults }

/** The results of a finished job. */
export interface Run {
  job: string
  events: JobEvent[]
  /** The mean loss of each step, starting at step 1. */
  losses: number[]
  accuracy: number
  /** The content ids of the files, by name. */
  files: Map<string, string>
}

/** Starts an embedded mesh, which stops when the test ends. */
export async function embedded(t: Test, trainers: number): Promise<RunningNode> {
  const node = await startEmbedded({ trainers })
  t.teardown(() => node.close())
  return node
}

/** Runs a job to completion. */
export async function train(node: RunningNode, spec: Partial<JobSpec>): Promise<Run> {
  const { job } = await node.submit({ ...defaults, ...spec })
  const events: JobEvent[] = []
  for await (const event of node.follow(job)) events.push(event)
  const status = await node.job(job)
  if (status.state !== 'done') throw new Error(`job ${job} is ${status.state}: ${status.message}`)
  const losses: number[] = []
  for (const e of events) if (e.type === 'metrics') losses[e.step - 1] = e.loss
  const files = new Map((await node.files(job)).map(f => [f.name, f.cid]))
  return { job, events, losses, accuracy: status.accuracy!, files }
}

/** Reads the parameters and optimizer state from one of a run's checkpoints. */
export async function checkpointOf(node: RunningNode, run: Run, step: number): Promise<Map<string, Float32Array>> {
  const folder = await mkdtemp(join(tmpdir(), 'gradmesh-test-'))
  try {
    const chunks: Uint8Array[] = []
    for await (const chunk of node.file(run.job, `checkpoints/${String(step).padStart(8, '0')}/state.safetensors`)) chunks.push(chunk)
    const path = join(folder, 'state.safetensors')
    await writeFile(path, Buffer.concat(chunks))
    const { tensors } = await readSafetensors(path)
    return new Map([...tensors].map(([name, { data }]) => [name, data]))
  } finally {
    await rm(folder, { recursive: true })
  }
}
