// Predictions for nodes whose GPUs sum their gradients on the devices, so that only the node's sum crosses the network.
// They leave out the time of the trainers' votes, and the GPU time that NCCL takes from the backward pass. A row's traffic is what leaves a
// node, divided by its GPUs.

import { InvalidParametersError } from '../../common/index.ts'
import { defaultBucketCount } from '../../training/engines/default-buckets.ts'
import { BACKWARD_SHARE, type NetworkSpec } from '../simulator/index.ts'
import type { PlannedModel } from './models.ts'
import { type PlanInit, type PlanRow, plan } from './plan.ts'

/** The GPUs of each node. Speeds are in GB/s for each GPU. */
export interface GpuNodes {
  gpusPerNode: number
  /** The speed at which a GPU sends to another GPU of its node. */
  gpuLink: number
  /** The speed of a copy between a GPU and pinned host memory. */
  hostLink: number
  /** Whether NCCL connects the GPUs of different nodes. */
  trustedNetwork?: boolean | undefined
}

/**
 * Predicts a plain allreduce on nodes with several GPUs. The network's part is simulated with one trainer for each node, because the GPUs'
 * slices share the node's network card and add up to one gradient.
 *
 * @throws InvalidParametersError, before any row is computed, for a setting that this model does not cover; AbortedError
 */
export async function planGpuNodes(init: PlanInit, gpus: GpuNodes): Promise<PlanRow[]> {
  checkCovered(init, gpus)
  const { model } = init
  const rows: PlanRow[] = []
  for (const strategy of init.strategies) {
    const { stages, ...options } = strategy.options
    const buckets = stages === undefined ? defaultBucketCount('pytorch', model.parameters) : Number(stages)
    for (const network of init.networks) {
      for (const trainers of init.trainers) {
        const size = Math.min(trainers, gpus.gpusPerNode)
        const nodes = trainers / size
        const stepMs = stepInNodeMs(model, buckets, size, nodes, gpus)
        const [ofNodes] = await plan({
          ...init,
          strategies: [{ ...strategy, options }],
          networks: [network],
          trainers: [nodes],
          model: { ...model, batch: size * model.batch, stepMs },
          // Each trainer sums its own slice.
          arithmetic: size * init.arithmetic,
          onRow: undefined
        })
        let totalMs = ofNodes!.stepMs
        if (nodes > 1 && gpus.trustedNetwork) totalMs = summedAtMs(model, buckets, ringMs(model, buckets, trainers, nodes, network, gpus))
        else if (nodes > 1 && size > 1) totalMs = overlappedMs(model, buckets, size, ofNodes!.stepMs - stepMs, gpus)
        const speed = { stepMs: totalMs, samplesPerSecond: (ofNodes!.samplesPerSecond * ofNodes!.stepMs) / totalMs }
        const row = { ...ofNodes!, ...speed, trainers, efficiency: model.stepMs / totalMs, bytesPerStep: ofNodes!.bytesPerStep / size }
        // A ring leaves each node once, with twice the gradient except for one trainer's share.
        if (nodes > 1 && gpus.trustedNetwork) row.bytesPerStep = (8 * model.parameters * (trainers - 1)) / trainers / size
        rows.push(row)
        init.onRow?.(row)
      }
    }
  }
  return rows
}

/**
 * Returns the time of a step without the network's part. On one node, an allreduce sends all slices but one twice. With several nodes, the
 * buckets are reduced to the owners of their slices, which download and later upload them, and an all-gather sends all slices but one.
 */
function stepInNodeMs(model: PlannedModel, buckets: number, size: number, nodes: number, { gpuLink, hostLink }: GpuNodes): number {
  const megabytes = (4 * model.parameters) / 1e6
  const gatherMs = (megabytes * (size - 1)) / size / gpuLink
  if (nodes === 1) return summedAtMs(model, buckets, 2 * gatherMs)
  return summedAtMs(model, buckets, size > 1 ? megabytes / gpuLink : 0) + (2 * megabytes) / size / hostLink + gatherMs
}

/** Returns the time of a step whose buckets cross the network while the node sums later ones. The slower of the two sets the pace. */
function overlappedMs(model: PlannedModel, buckets: number, size: number, networkMs: number, { gpuLink, hostLink }: GpuNodes): number {
  const megabytes = (4 * model.parameters) / 1e6
  const copyMs = megabytes / size / hostLink
  const [faster, slower] = [megabytes / gpuLink + copyMs, networkMs].sort((a, b) => a - b) as [number, number]
  return summedAtMs(model, buckets, slower) + faster * lastShareOf(model, buckets) + copyMs + (megabytes * (size - 1)) / size / gpuLink
}

/** Returns the time of NCCL's ring through all GPUs, which enters and leaves each node once and is as fast as its slowest link. */
function ringMs(model: PlannedModel, buckets: number, trainers: number, nodes: number, network: NetworkSpec, gpus: GpuNodes): number {
  const link = Math.min(network.gbps / 8, trainers > nodes ? gpus.gpuLink : Number.POSITIVE_INFINITY)
  const latencyMs = (network.latency[0] + network.latency[1]) / 2
  return (2 * 4 * model.parameters * (trainers - 1)) / trainers / (link * 1e6) + buckets * 2 * (nodes - 1) * latencyMs
}

/** Returns the share of the gradients that is complete only when the backward pass ends. */
function lastShareOf({ parameters, embedding }: PlannedModel, buckets: number): number {
  return Math.max(1 / buckets, (embedding?.parameters ?? 0) / parameters)
}

/** Returns when a sum that takes `sumMs` in all ends, if each bucket's part starts once that bucket has been computed. */
function summedAtMs(model: PlannedModel, buckets: number, sumMs: number): number {
  const { stepMs, parameters, embedding } = model
  const embeddingShare = (embedding?.parameters ?? 0) / parameters
  const lastShare = lastShareOf(model, buckets)
  const early = Math.ceil(buckets * (1 - lastShare))
  // The time of the backward pass is in proportion to the parameters, except that a table is only looked up.
  const isTied = embedding?.isTied === true
  const msPerShare = (BACKWARD_SHARE * stepMs) / (isTied ? 1 : 1 - embeddingShare)
  let computedAt = (1 - BACKWARD_SHARE) * stepMs + (isTied ? embeddingShare * msPerShare : 0)
  let summedAt = 0
  for (let bucket = 0; bucket < early; bucket++) {
    const share = (1 - lastShare) / early
    computedAt += share * msPerShare
    summedAt = Math.max(summedAt, computedAt) + share * sumMs
  }
  return Math.max(summedAt, stepMs) + lastShare * sumMs
}

function checkCovered({ strategies, trainers, delay, churn, networks }: PlanInit, { gpusPerNode }: GpuNodes): void {
  const other = strategies.find(
    ({ name, options }) => name !== 'allreduce' || Object.keys(options).some(key => key !== 'algorithm' && key !== 'stages')
  )
  if (other !== undefined) {
    throw new InvalidParametersError(`--gpus-per-node covers only a plain allreduce; omit that flag to simulate ${other.label}`)
  }
  if (delay.model !== 'constant' || churn !== undefined || networks.some(network => network.links !== undefined)) {
    throw new InvalidParametersError('--gpus-per-node assumes equal nodes that do not fail; omit it, or omit --delay, --churn and --links')
  }
  const uneven = trainers.find(count => count > gpusPerNode && count % gpusPerNode !== 0)
  if (uneven !== undefined) {
    throw new InvalidParametersError(`${uneven} trainers do not fill nodes of ${gpusPerNode} GPUs; give multiples of ${gpusPerNode}`)
  }
}
