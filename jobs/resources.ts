/** Measures what the workers of each job use on this node, and adds that up over a job's nodes. */
import { z } from 'zod'
import { repeat } from '../common/index.ts'
import { type GpuUse, measureGpus } from '../mesh/index.ts'
import { ProcessTable, proportionalBytes } from '../native/index.ts'
import { diskUsage, temporaryFolderOf } from '../system/disk/index.ts'
import { Node } from './actors.ts'
import type { AgentContext, LocalJob } from './agent/local-job.ts'
import { slotName } from './coordinator/members.ts'
import type { JobResources } from './types.ts'

const SAMPLE_INTERVAL_MS = 5000
/** A measurement takes at most this share of the time, so that jobs with much memory or many files are measured less often. */
const MAX_BUSY_SHARE = 0.01
const MAX_PAUSE_MS = 60_000
/** How long another node's answer is used, and how long a status waits for one. */
const ANSWER_TTL_MS = 2000
const ANSWER_TIMEOUT_MS = 500

const amount = z.number().nonnegative()
const samplesSchema = z.record(
  z.string(),
  z.object({ memoryBytes: amount, diskBytes: amount, gpus: z.array(z.object({ memoryBytes: amount, utilization: amount }).partial()) })
)

/** What the jobs that have workers on one node use there, by job. */
export type ResourceSamples = z.infer<typeof samplesSchema>

/** Returns the size of a job's folders on this node. */
export function diskBytesOf({ folder, kind }: LocalJob): Promise<number> {
  return diskUsage(folder, temporaryFolderOf(folder), ...(kind.foldersOf?.(folder) ?? []))
}

export class Resources {
  /** The latest measurement on this node. */
  local: ResourceSamples = {}
  readonly #init: AgentContext
  readonly #processes = new ProcessTable()
  readonly #answers = new Map<string, { at: number; samples: Promise<ResourceSamples> }>()
  #nextSampleAt = 0

  constructor(init: AgentContext) {
    this.#init = init
  }

  /** Starts to measure periodically. Returns a function that ends that. */
  start(): () => void {
    const { clock, logger } = this.#init
    return repeat(clock, SAMPLE_INTERVAL_MS, async () => {
      const started = clock.now()
      if (started < this.#nextSampleAt) return
      this.#nextSampleAt = Number.POSITIVE_INFINITY
      await this.#sample().catch(error => logger.warn(`cannot measure what the jobs use: ${error.message}`))
      this.#nextSampleAt = started + Math.min(MAX_PAUSE_MS, (clock.now() - started) / MAX_BUSY_SHARE)
    })
  }

  /** Returns what a job uses on this node and on `peers`, or undefined if none of them has measured it. */
  async of(job: string, peers: readonly string[]): Promise<JobResources | undefined> {
    const answers = await Promise.all([...new Set([this.#init.mesh.peer, ...peers])].map(peer => this.#samplesOf(peer)))
    return combineSamples(answers.flatMap(samples => samples[job] ?? []))
  }

  async #samplesOf(peer: string): Promise<ResourceSamples> {
    const { mesh, runtime, clock } = this.#init
    if (peer === mesh.peer) return this.local
    if (!mesh.alive().includes(peer)) return {}
    for (const [other, { at }] of this.#answers) if (clock.now() - at > ANSWER_TTL_MS) this.#answers.delete(other)
    if (!this.#answers.has(peer)) {
      const call = runtime.at(Node, peer, { node: peer }).call('resources', null, { deadline: ANSWER_TIMEOUT_MS, idempotent: true })
      // A status must not fail or wait because of one node, so a node that does not answer is left out.
      this.#answers.set(peer, { at: clock.now(), samples: call.then(answer => samplesSchema.parse(answer)).catch(() => ({})) })
    }
    return await this.#answers.get(peer)!.samples
  }

  async #sample(): Promise<void> {
    const { mesh, jobs, closed } = this.#init
    const devices = mesh.capabilities(mesh.peer)?.devices ?? []
    const gpusOf = ({ workers }: LocalJob): string[] =>
      devices.flatMap(({ id, uuid }) => (uuid !== undefined && workers.has(slotName({ node: mesh.peer, device: id })) ? [uuid] : []))
    const running = [...jobs.values()].filter(job => job.workers.size > 0)
    const gpus = running.some(job => gpusOf(job).length > 0) ? await measureGpus({ signal: closed }) : new Map<string, GpuUse>()
    const samples: ResourceSamples = {}
    for (const job of running) {
      const families = await this.#processes.families([...job.workers.values()].flatMap(worker => worker.roots()))
      samples[job.record.job] = {
        memoryBytes: await proportionalBytes(families.flat()),
        diskBytes: await diskBytesOf(job),
        gpus: gpusOf(job).flatMap(uuid => gpus.get(uuid) ?? [])
      }
    }
    this.local = samples
  }
}

/** Adds up the samples of a job's nodes. */
export function combineSamples(samples: readonly ResourceSamples[string][]): JobResources | undefined {
  if (samples.length === 0) return undefined
  const sum = (values: number[]) => values.reduce((total, value) => total + value, 0)
  const gpus = samples.flatMap(sample => sample.gpus)
  const gpuMemories = gpus.flatMap(gpu => gpu.memoryBytes ?? [])
  const utilizations = gpus.flatMap(gpu => gpu.utilization ?? [])
  const memoryBytes = sum(samples.map(sample => sample.memoryBytes))
  return {
    // Only Linux reports the memory of processes.
    ...(memoryBytes > 0 && { memoryBytes }),
    diskBytes: sum(samples.map(sample => sample.diskBytes)),
    ...(gpuMemories.length > 0 && { gpuMemoryBytes: sum(gpuMemories) }),
    ...(utilizations.length > 0 && { gpuUtilization: sum(utilizations) / utilizations.length })
  }
}
