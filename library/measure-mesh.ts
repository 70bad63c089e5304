/** Measures what the cost model needs to know about a mesh: its slowest link, and how long a step of a job takes on its devices. */

import { GradmeshError, invariant } from '../common/index.ts'
import { bitRate, count, milliseconds } from '../common/text/index.ts'
import { deviceCount } from '../experiments/mesh-devices.ts'
import { releaseJob } from '../experiments/release-job.ts'
import type { MeasuredJob, MeasuredNetwork } from '../experiments/simulate/measured.ts'
import type { JobEvent, JobSpec, LinkReport, MemberStatus, NodeService } from '../node/service-types.ts'
import { causeOf, resolveSpec, samplesPerStep } from '../training/spec/index.ts'

/** Each node is tested against at most this many others, so that the time does not grow with the mesh. */
const PARTNERS = 5
const TIMED_STEPS = 8
/** The first steps allocate memory and select kernels. */
const WARM_UP_STEPS = 2

export interface MeasureOptions {
  signal?: AbortSignal
  warn(message: string): void
  /** Receives a line before each part of the measurement. */
  onStatus?(message: string): void
}

/** What a job's trainers did in a short run. */
export interface Timing extends MeasuredJob {
  /** The number of trainers on each node, by peer id. */
  trainers: Map<string, number>
  summary: string
}

/** Measures the links between nodes, and warns of what is broken or could not be measured. */
export async function sampleLinks(service: NodeService, nodes: string[], options: MeasureOptions): Promise<LinkReport> {
  options.onStatus?.(`measuring the links between ${nodes.length} nodes`)
  const report = await service.measureLinks({ nodes, partners: PARTNERS, signal: options.signal })
  for (const { check, standing, message, mend } of report.problems) {
    if (standing === 'broken' || check === 'member') options.warn(mend === undefined ? message : `${message}; ${mend}`)
  }
  return report
}

/**
 * Finds the slowest link among the nodes that train.
 *
 * @param trainers - the number of trainers on each node
 * @returns undefined if no link of these nodes has a bandwidth
 */
export function networkOf(
  report: LinkReport,
  members: readonly MemberStatus[],
  trainers: ReadonlyMap<string, number>
): (MeasuredNetwork & { summary: string }) | undefined {
  const measured = report.links.flatMap(({ mbps, roundTripMs = 0, ...link }) =>
    mbps === undefined ? [] : [{ ...link, mbps, roundTripMs }]
  )
  const inside = measured.filter(link => trainers.has(link.from) && trainers.has(link.to))
  // In a large mesh, the sample may contain no pair of the nodes that train.
  const links = inside.length > 0 ? inside : measured.filter(link => trainers.has(link.from) || trainers.has(link.to))
  const [slowest] = links.toSorted((a, b) => a.mbps - b.mbps)
  if (slowest === undefined) return undefined
  const roundTripMs = Math.max(...links.map(link => link.roundTripMs))
  const shape = { nodes: trainers.size, trainersPerNode: Math.max(...trainers.values()), roundTripMs }
  const rdmaMbps = 1000 * Math.min(...members.filter(member => trainers.has(member.peer)).map(rdmaGbps))
  const longest = `the longest round trip takes ${milliseconds(roundTripMs)}`
  // Nodes that are further apart than this are not on one fabric.
  if (rdmaMbps > slowest.mbps && roundTripMs < 1) {
    return {
      ...shape,
      mbps: rdmaMbps,
      summary: `all nodes report RDMA at ${bitRate(rdmaMbps)} or more, which was not measured; ${longest}`
    }
  }
  const host = (peer: string) => report.nodes.find(node => node.peer === peer)?.host
  const which = `the slowest of ${links.length} measured links, from ${host(slowest.from)} to ${host(slowest.to)}`
  return { ...shape, mbps: slowest.mbps, summary: `${which}, carries ${bitRate(slowest.mbps)}; ${longest}` }
}

function rdmaGbps({ fabrics }: MemberStatus): number {
  const rates = fabrics.map(({ kind, rate }) => (kind === 'infiniband' || kind === 'roce' ? Number.parseFloat(String(rate)) || 0 : 0))
  return Math.max(0, ...rates)
}

/** Returns a job that takes a few steps of `spec` on the same devices. Its trainers meet only once, and then send almost nothing. */
function timingJob({ balance, maxBatch, ...spec }: JobSpec, trainers: number): JobSpec {
  const { after, resume, syncBatchNorm, keepBest, earlyStop, checkpointEvery, checkpointInterval, evaluateEvery, evaluateFirst, ...same } =
    spec
  const steps = WARM_UP_STEPS + TIMED_STEPS
  return {
    ...same,
    // An even split may be more than a trainer of a balanced job computes at once.
    ...(maxBatch !== undefined && { accumulate: Math.ceil((spec.globalBatch as number) / trainers / maxBatch) }),
    strategy: 'local-sgd',
    strategyOptions: { h: steps, codec: 'top-k:0.001' },
    steps,
    epochs: steps,
    // Local steps on small batches could diverge at the job's own rate.
    lr: spec.lr / 1000,
    logEvery: 1,
    evaluateSamples: 1
  }
}

/**
 * Runs a short job to its end, passes on its events, and lets the mesh delete it.
 *
 * @throws InvalidParametersError if the job is invalid, or GradmeshError if it does not finish
 */
export async function runTimingJob(
  service: NodeService,
  spec: JobSpec,
  { signal, warn, onStatus }: MeasureOptions,
  onEvent: (event: JobEvent) => void
) {
  const { job, data, parameters } = await service.submit({ ...spec, name: 'step-timing' }, { signal })
  onStatus?.(`timing ${spec.timingOnly ? 'some' : spec.steps} steps on the devices in job ${job}`)
  try {
    for await (const event of service.follow(job, { signal })) {
      if (event.type === 'state' && event.state === 'waiting' && event.message) onStatus?.(event.message)
      onEvent(event)
    }
    signal?.throwIfAborted()
  } catch (error) {
    // The first error says more. A job that cannot be stopped ends by itself after its few steps.
    await service.stop(job).then(
      () => releaseJob(service, job, { warn }),
      () => {}
    )
    throw error
  }
  const { state, message = 'no reason was given', members } = await service.job(job, { signal })
  await releaseJob(service, job, { signal, warn })
  if (state === 'done') return { job, data, parameters, members }
  throw new GradmeshError(`job ${job}, which times the model, ${state === 'failed' ? `failed: ${causeOf(message)}` : `was ${state}`}`)
}

/**
 * Times a job's steps by running a short job on the mesh, which works for every engine, dataset and device.
 *
 * @throws InvalidParametersError if the job is invalid, or GradmeshError if it does not finish
 */
export async function timeSteps(service: NodeService, spec: JobSpec, options: MeasureOptions): Promise<Timing> {
  const { trainersOf } = await import('../jobs/records.ts')
  const devices = deviceCount((await service.status({ signal: options.signal })).members, spec.where)
  const times = new Map<string, number[]>()
  const timing = timingJob(spec, Math.min(devices, trainersOf(spec).max))
  const { job, data, parameters, members } = await runTimingJob(service, timing, options, event => {
    if (event.type !== 'metrics' || event.step <= WARM_UP_STEPS) return
    times.set(event.trainer, [...(times.get(event.trainer) ?? []), event.computeMs + (event.dataWaitMs ?? 0) + (event.updateMs ?? 0)])
  })
  if (times.size === 0) throw new GradmeshError(`job ${job}, which times the model, has reported no step`)
  invariant(data !== undefined && parameters !== undefined, 'the submission of a training job describes its data and its model')
  const trainers = new Map([...Map.groupBy(members, member => member.peer)].map(([peer, own]) => [peer, own.length]))
  const medians = [...times.values()].map(own => Math.max(1e-3, own.sort((a, b) => a - b)[own.length >> 1] as number))
  const [fastest, slowest] = [Math.min(...medians), Math.max(...medians)]
  // Every step waits for the slowest trainer, unless the batch is split by speed.
  const stepMs = spec.balance ? medians.length / medians.reduce((speed, ms) => speed + 1 / ms, 0) : slowest
  const total = samplesPerStep(resolveSpec(spec), medians.length)
  const steps = Math.min(spec.steps ?? Number.POSITIVE_INFINITY, spec.epochs * Math.ceil(data.samples.train / total))
  const batch = Math.ceil(total / medians.length)
  const summary = `a step of ${count(batch)} samples takes ${milliseconds(fastest)} to ${milliseconds(slowest)} on the ${medians.length} trainers`
  return { parameters, batch, stepMs, steps, trainers, summary }
}
