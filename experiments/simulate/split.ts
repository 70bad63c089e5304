// Predictions for a model that is split over the trainers of each replica, with --shard or --pipeline.

import { InvalidParametersError } from '../../common/index.ts'
import { count } from '../../common/text/index.ts'
import { SPLIT_STRATEGIES } from '../../training/spec/split.ts'
import { byteTime, framingOf, type NetworkSpec } from '../simulator/index.ts'
import { profileOf } from './communication-profile.ts'
import type { PlannedModel } from './models.ts'
import { type PlanInit, type PlanRow, plan } from './plan.ts'

/** python/gradmesh_engine/model_file/stages.py divides a batch in the same way. */
const MICRO_BATCHES_PER_STAGE = 4
const FORWARD_SHARE = 1 / 3

/** How a replica divides the model. Speeds are in GB/s for each GPU. */
export interface PlannedSplit {
  split: 'shard' | 'pipeline'
  count: number
  /** The speed at which a GPU sends to another GPU of its node. */
  gpuLink: number
  /** The speed of a copy between a GPU and pinned host memory. */
  hostLink: number
}

/** The time of a replica's forward and backward pass, and the mean number of bytes that one of its trainers sends over the network. */
interface ReplicaStep {
  ms: number
  bytes: number
}

/**
 * Predicts replicas whose steps are computed by formula. The exchange between replicas is simulated for the trainers of one part.
 *
 * @throws InvalidParametersError, before any row is computed, for a setting that this model does not cover; AbortedError
 */
export async function planSplit(init: PlanInit, split: PlannedSplit): Promise<PlanRow[]> {
  checkCovered(init, split)
  const { model, signal } = init
  const part = { ...model, parameters: Math.ceil(model.parameters / split.count) }
  const rows: PlanRow[] = []
  for (const strategy of init.strategies) {
    const { period } = await profileOf(strategy, part, signal)
    const copyMs = (2 * 4 * part.parameters) / (split.hostLink * 1e6) / period
    for (const network of init.networks) {
      const step = split.split === 'shard' ? shardedStep(model, split) : pipelinedStep(model, split.count, network)
      for (const trainers of init.trainers) {
        const replicas = trainers / split.count
        const [ofPart] = await plan({
          ...init,
          strategies: [strategy],
          // The parts of a sharded replica share their node's network card.
          networks: [split.split === 'shard' ? { ...network, gbps: network.gbps / split.count } : network],
          trainers: [replicas],
          model: { ...part, stepMs: step.ms + (replicas > 1 ? copyMs : 0) },
          onRow: undefined
        })
        const efficiency = model.stepMs / split.count / ofPart!.stepMs
        const row = { ...ofPart!, trainers, efficiency, bytesPerStep: ofPart!.bytesPerStep + step.bytes }
        rows.push(row)
        init.onRow?.(row)
      }
    }
  }
  return rows
}

/** Returns the sentence about a replica among a plan's assumptions. */
export function splitAssumption(model: PlannedModel, { split, count: parts, gpuLink, hostLink }: PlannedSplit): string {
  const replica =
    split === 'shard'
      ? `A replica is one node with ${count(parts)} GPUs, which gather the parameters twice and scatter the gradients once in each step, at ${gpuLink} GB/s and without overlap.`
      : `A replica is ${count(parts)} equal stages on separate nodes. They compute ${count(microBatchesOf(model, parts))} micro-batches on the 1F1B schedule, and each sample has ${count(model.activations!)} float32 activations at each cut.`
  return `${replica} Each exchange between replicas copies a part to and from the host at ${hostLink} GB/s. These times are computed, and only that exchange is simulated.`
}

function shardedStep({ stepMs, parameters }: PlannedModel, { count: parts, gpuLink }: PlannedSplit): ReplicaStep {
  return { ms: stepMs / parts + (3 * 4 * parameters * (parts - 1)) / parts / (gpuLink * 1e6), bytes: 0 }
}

function pipelinedStep(model: PlannedModel, stages: number, network: NetworkSpec): ReplicaStep {
  const wireOf = (floats: number) => 4 * floats + (network.framing ? framingOf(4 * floats) : 0)
  const latencyMs = (network.latency[0] + network.latency[1]) / 2
  const microBatches = microBatchesOf(model, stages)
  const activationBytes = wireOf((model.activations! * model.batch) / microBatches)
  const tiedBytes = model.embedding?.isTied ? 2 * wireOf(model.embedding.parameters) : 0
  const times = { computeMs: model.stepMs / stages / microBatches, sendMs: activationBytes * byteTime(network.gbps), latencyMs }
  // The stages tell each other the loss at the end.
  const ms = scheduleMs(stages, microBatches, times) + tiedBytes * byteTime(network.gbps) + latencyMs
  return { ms, bytes: (2 * (stages - 1) * microBatches * activationBytes + tiedBytes) / stages }
}

const microBatchesOf = ({ batch }: PlannedModel, stages: number): number => Math.min(batch, MICRO_BATCHES_PER_STAGE * stages)

/** Plays through the 1F1B schedule. A stage computes while its network card sends, and the card sends one message at a time. */
function scheduleMs(stages: number, microBatches: number, times: { computeMs: number; sendMs: number; latencyMs: number }): number {
  const { computeMs, sendMs, latencyMs } = times
  const states = Array.from({ length: stages }, (_, index) => ({
    forward: { done: 0, arrivals: index === 0 ? Array<number>(microBatches).fill(0) : [] },
    backward: { done: 0, arrivals: index === stages - 1 ? Array<number>(microBatches).fill(0) : [] },
    freeAt: 0,
    cardFreeAt: 0
  }))
  while (states[0]!.backward.done < microBatches) {
    for (const [index, stage] of states.entries()) {
      const inFlight = stage.forward.done - stage.backward.done
      const direction = stage.forward.done < microBatches && inFlight < stages - index ? 'forward' : 'backward'
      const arrival = stage[direction].arrivals[stage[direction].done]
      if (arrival === undefined) continue
      stage[direction].done++
      stage.freeAt = Math.max(stage.freeAt, arrival) + computeMs * (direction === 'forward' ? FORWARD_SHARE : 1 - FORWARD_SHARE)
      const receiver = states[index + (direction === 'forward' ? 1 : -1)]
      if (receiver === undefined) continue
      stage.cardFreeAt = Math.max(stage.cardFreeAt, stage.freeAt) + sendMs
      receiver[direction].arrivals.push(stage.cardFreeAt + latencyMs)
    }
  }
  return states[0]!.freeAt
}

function checkCovered({ model, strategies, trainers, delay, churn, networks }: PlanInit, { split, count: parts }: PlannedSplit): void {
  const flag = `--${split} ${parts}`
  const other = strategies.find(({ name }) => !SPLIT_STRATEGIES.includes(name))
  if (other !== undefined) {
    throw new InvalidParametersError(`${flag} cannot be combined with ${other.label}; choose from ${SPLIT_STRATEGIES.join(', ')}`)
  }
  if (model.matrices !== undefined) {
    throw new InvalidParametersError(`${flag} cannot be simulated with PowerSGD, because the shapes of a part's matrices are unknown`)
  }
  if (delay.model !== 'constant' || churn !== undefined || networks.some(network => network.links !== undefined)) {
    throw new InvalidParametersError(`${flag} assumes equal nodes that do not fail; omit it, or omit --delay, --churn and --links`)
  }
  const uneven = trainers.find(total => total % parts !== 0)
  if (uneven !== undefined) throw new InvalidParametersError(`with ${flag}, --trainers must be multiples of ${parts}, not ${uneven}`)
  if (split === 'pipeline' && model.activations === undefined) {
    throw new InvalidParametersError(`${flag} needs --activations, the number of values of one sample at a cut, such as tokens × width`)
  }
}
