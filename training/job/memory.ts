// Estimates the memory that a PyTorch model needs on each device, refuses a model that cannot fit, and chooses the K of `--shard auto`.
import { InvalidParametersError, MAX_PARAMETERS } from '../../common/index.ts'
import { bytes, count } from '../../common/text/index.ts'
import type { EligibleDevice } from '../../jobs/index.ts'
import { trainersOf } from '../../jobs/records.ts'
import { MAX_MODEL_PARTS } from '../spec/options/large-models.ts'
import type { ModelSizes, Part, Size } from '../spec/parts.ts'
import type { ResolvedSpec } from '../spec/spec.ts'
import { splitOf, usableTrainers } from '../spec/split.ts'

/** What PyTorch and a trainer take before there is a model. */
const RUNTIME_BYTES = 600e6
/** The backward pass needs temporary tensors besides the activations that were saved for it. */
const ACTIVATION_FACTOR = 1.5
/** A model is measured before it is built if this many bytes for each parameter exceed a device. AdamW and its update take 20. */
const SUSPECT_BYTES_PER_PARAMETER = 20

type Split = Omit<Part, 'index'>
const UNSPLIT: Split = { split: 'shard', count: 1 }

export interface MemoryPlan {
  spec: Pick<ResolvedSpec, 'shard' | 'pipeline' | 'trainers' | 'batch' | 'globalBatch' | 'accumulate' | 'recompute' | 'wait'>
  sizes: ModelSizes
  /** The floats of optimizer state for each trained parameter. */
  optimizerFloats: number
  /** Whether a device of each kind surely holds that state. Otherwise the job may keep it elsewhere or not use it. */
  holdsOptimizer: Record<EligibleDevice['kind'], boolean>
  /** Returns what the strategy adds on the host, for a trainer of this many parameters. */
  strategyBytes?(trained: number): number
  /** The devices that could run the job. */
  devices: readonly EligibleDevice[]
}

/** Returns how many parameters a model may have before it is in doubt whether it fits on one device. */
export function safeParameters(devices: readonly EligibleDevice[]): number {
  return Math.min(MAX_PARAMETERS, Math.floor(Math.min(...devices.map(memoryOf)) / SUSPECT_BYTES_PER_PARAMETER))
}

/**
 * Returns the smallest K with which the model fits on every node that could hold a replica. If there is none, it returns the K that comes
 * closest on one node, which {@link checkMemory} then judges.
 *
 * @throws InvalidParametersError if the mesh has no device for the job yet
 */
export function chooseShards(plan: MemoryPlan): number {
  const { spec } = plan
  // A split that only CPU slots can hold is no choice for a job that would otherwise run on GPUs.
  const devices = devicesFor(plan, 1)
  const choices = counts(1).flatMap(count => {
    const allowed = trainersOf({ trainers: usableTrainers({ trainers: spec.trainers, shard: count }) })
    const hosts = shardPoolsOf(devices, count)
    if (allowed.min > allowed.max || hosts.length === 0) return []
    const split: Split = { split: 'shard', count }
    // The CPU slots of a node share its memory, among all replicas that run there.
    const sharers = (pool: EligibleDevice[]) =>
      pool[0]!.kind === 'cpu' ? count * Math.floor(Math.min(pool.length, allowed.max) / count) : 1
    const needed = isWithinLimit(plan, split) ? expectedBytes(plan, split) : Number.MAX_VALUE
    return [{ count, loads: hosts.map(pool => (needed / Math.min(...pool.map(memoryOf))) * sharers(pool)) }]
  })
  if (choices.length === 0) {
    throw new InvalidParametersError('--shard auto chooses by the memory of the devices, but none can run this job yet; give a number')
  }
  const fitting = choices.find(({ loads }) => Math.max(...loads) <= 1) ?? choices.find(({ loads }) => Math.min(...loads) <= 1)
  return (fitting ?? choices.toSorted((a, b) => Math.min(...a.loads) - Math.min(...b.loads))[0]!).count
}

/** Returns the memory of the largest devices, from the first stage of a pipeline to the last, or undefined if it is not known. */
export function stageMemory(plan: Pick<MemoryPlan, 'spec' | 'devices'>, stages: number): number[] | undefined {
  const chosen = devicesFor(plan, stages)
    .toSorted((a, b) => memoryOf(b) - memoryOf(a))
    .slice(0, stages)
  // The CPU slots of a node share its memory.
  const sharers = ({ node, kind }: EligibleDevice) => chosen.filter(other => kind === 'cpu' && other.kind === kind && other.node === node)
  const memory = chosen.map(device => memoryOf(device) / Math.max(1, sharers(device).length))
  return memory.length === stages && memory.every(Number.isFinite) ? memory : undefined
}

export function describeMemory(plan: MemoryPlan): string {
  return `memory: each trainer needs about ${bytes(expectedBytes(plan, splitOf(plan.spec) ?? UNSPLIT))}`
}

/**
 * Compares a model with the devices of the mesh. It refuses only what cannot run, so it counts no activations for that.
 *
 * @returns a warning if the model will probably not fit
 * @throws InvalidParametersError with the memory that the model needs and the flags that would make it fit
 */
export function checkMemory(plan: MemoryPlan): string[] {
  const { spec, sizes } = plan
  const split = splitOf(spec) ?? UNSPLIT
  const devices = devicesFor(plan, split.count)
  const holder = split.count === 1 ? 'a trainer' : `each of its ${split.count} parts`
  if (!isWithinLimit(plan, split)) {
    const limit = `${holder} can train at most ${count(MAX_PARAMETERS)}`
    throw new InvalidParametersError(`the model trains ${count(sizes.whole.trained)} parameters, but ${limit}; ${adviceFor(plan)}`)
  }
  // The queue says so if there are too few devices.
  if (!hasRoom(devices, split, () => 0)) return []
  const expected = expectedBytes(plan, split)
  if (hasRoom(devices, split, () => expected)) return []
  const need = `needs about ${bytes(expected)} of memory for ${holder}, but ${describeLargest(devices, split)}; ${adviceFor(plan)}`
  // A job that is not split moves to CPUs if no GPU can run it.
  const mayRun = hasRoom(split.count === 1 ? plan.devices : devices, split, kind => leastBytes(plan, split, kind))
  if (mayRun || spec.wait) return [`the model may not fit, because it ${need}`]
  throw new InvalidParametersError(`the model ${need}`)
}

/** Returns the bytes of the parameters, and of the gradients and the optimizer's state of those that are trained. */
function stateBytes({ trained, trainedBytes, frozenBytes }: Size, optimizerFloats: number): number {
  // A 16-bit parameter is a rounded copy of its float32 values.
  const copies = 4 * trained - trainedBytes
  return 4 * trained * (2 + optimizerFloats) + copies + frozenBytes
}

/** Returns the bytes below which even the smallest part cannot run. */
function leastBytes({ sizes, optimizerFloats, holdsOptimizer }: MemoryPlan, { split, count }: Split, kind: EligibleDevice['kind']): number {
  const floats = holdsOptimizer[kind] ? optimizerFloats : 0
  // The frozen weights of an unsplit model may be a mapped file, which a CPU can page in and out.
  if (count === 1) return stateBytes({ ...sizes.whole, ...(kind === 'cpu' && { frozenBytes: 0 }) }, floats)
  const share = stateBytes(sizes.whole, floats) / count
  // Stages may differ in size, as their devices do.
  return split === 'shard' || kind === 'cpu' ? share : Math.min(share, ...(sizes.stages ?? []).map(stage => stateBytes(stage, floats)))
}

/** Returns the bytes that the largest part will probably take. */
function expectedBytes({ spec, sizes, optimizerFloats, devices, strategyBytes }: MemoryPlan, { split, count }: Split): number {
  const { whole, outside, block, stages, sampleBytes } = sizes
  // The update works on a copy of the gradients.
  const state = (size: Size) => stateBytes(size, optimizerFloats + 1)
  const trainers = Math.max(count, Math.min(devicesFor({ spec, devices }, count).length, trainersOf(spec).max))
  const samples = Math.ceil(spec.globalBatch === undefined ? spec.batch! / count : spec.globalBatch / spec.accumulate / trainers)
  const isOnHost = devicesFor({ spec, devices }, count).every(({ kind }) => kind === 'cpu')
  const ofStrategy = isOnHost ? (strategyBytes?.(Math.ceil(whole.trained / count)) ?? 0) : 0
  const rest = RUNTIME_BYTES + ofStrategy + ACTIVATION_FACTOR * sampleBytes * samples
  if (count === 1) return state(whole) + rest
  if (split === 'pipeline') {
    return (
      (stages?.length === count ? Math.max(...stages.map(state)) : Math.max(state(whole) / count + state(block), state(outside) / 2)) + rest
    )
  }
  // FSDP2 gathers the layers outside the blocks for the whole step, and two blocks at a time, each with its gradient.
  const gathered = ({ trained, trainedBytes, frozenBytes }: Size) => 4 * trained + trainedBytes + frozenBytes
  return state(whole) / count + gathered(outside) + 2 * gathered(block) + rest
}

function isWithinLimit({ sizes: { whole, stages } }: MemoryPlan, { split, count }: Split): boolean {
  const parts = split === 'pipeline' && stages?.length === count ? stages.map(stage => stage.trained) : [whole.trained / count]
  return Math.max(...parts) <= MAX_PARAMETERS
}

/** Whether the devices can hold one replica whose parts each need this many bytes. */
function hasRoom(devices: readonly EligibleDevice[], { split, count }: Split, needed: (kind: EligibleDevice['kind']) => number): boolean {
  const parts = (split === 'shard' ? shardPoolsOf(devices, count) : poolsOf(devices)).map(pool => {
    const { kind } = pool[0]!
    const fitting = pool.filter(device => memoryOf(device) >= needed(kind)).length
    return kind === 'cpu' && fitting > 0 ? Math.min(fitting, Math.floor(memoryOf(pool[0]!) / Math.max(1, needed(kind)))) : fitting
  })
  return (split === 'shard' ? Math.max(0, ...parts) : parts.reduce((a, b) => a + b, 0)) >= count
}

function describeLargest(devices: readonly EligibleDevice[], { split, count }: Split): string {
  const usable = split === 'shard' ? shardPoolsOf(devices, count) : poolsOf(devices)
  const largest = usable.flat().reduce((a, b) => (memoryOf(b) > memoryOf(a) ? b : a))
  if (largest.kind === 'gpu') return `the largest GPU has ${bytes(memoryOf(largest))}`
  return `the largest node has ${bytes(memoryOf(largest))}${count > 1 ? ' for all its trainers' : ''}`
}

/** Returns the flags with which the model would fit on this mesh, or else the devices that it would take. */
function adviceFor(plan: MemoryPlan): string {
  const { spec, sizes } = plan
  const devices = devicesFor(plan, 1)
  // These flags keep the samples of a step, and compute them one at a time.
  const single =
    spec.globalBatch === undefined ? `--batch 1 --accumulate ${spec.batch! * spec.accumulate}` : `--accumulate ${spec.globalBatch}`
  const frugal = { ...plan, spec: { ...spec, batch: 1, globalBatch: undefined } }
  const fewest = (split: Split['split'], tried: MemoryPlan, on: readonly EligibleDevice[]) =>
    counts(2, split === 'pipeline' ? sizes.blocks : MAX_MODEL_PARTS).find(
      count => isWithinLimit(tried, { split, count }) && hasRoom(on, { split, count }, () => expectedBytes(tried, { split, count }))
    )
  const flags = (tried: MemoryPlan, on: readonly EligibleDevice[]) =>
    (['shard', 'pipeline'] as const).flatMap(split => [fewest(split, tried, on) ?? []].flat().map(count => `--${split} ${count}`))

  const splits = flags(plan, devices)
  if (splits.length > 0) return `it would fit with ${splits.join(' or ')}`
  const current = splitOf(spec) ?? UNSPLIT
  if (isWithinLimit(plan, current) && hasRoom(devicesFor(plan, current.count), current, () => expectedBytes(frugal, current))) {
    return `it would fit with ${single}${spec.recompute ? '' : ', and perhaps with --recompute'}`
  }
  const frugalSplits = flags(frugal, devices)
  if (frugalSplits.length > 0) return `it would fit with ${single} and ${frugalSplits.join(' or ')}`
  const fewer = 'train fewer parameters with --freeze or LoRA'
  const largest = devices.toSorted((a, b) => memoryOf(b) - memoryOf(a))[0]
  if (largest === undefined) return `split it with --shard or --pipeline, or ${fewer}`
  // More GPUs may be in one node, whereas only more nodes add to the memory of CPUs.
  const larger = flags(
    plan,
    counts(1).map(i => ({ ...largest, node: largest.kind === 'gpu' ? '' : String(i) }))
  )
  const more = `add ${largest.kind === 'gpu' ? 'GPUs' : 'nodes'} of that size and pass ${larger.join(' or ')}`
  return `no split fits on this mesh, so ${larger.length > 0 ? more : 'use larger devices'}, or ${fewer}`
}

/** The queue gives a job only GPUs if the mesh has enough of them. */
function devicesFor({ spec, devices }: Pick<MemoryPlan, 'spec' | 'devices'>, parts: number): readonly EligibleDevice[] {
  const gpus = devices.filter(({ kind }) => kind === 'gpu')
  return gpus.length >= Math.ceil(trainersOf(spec).min / parts) * parts ? gpus : devices
}

/** Groups the GPUs of each node, and its CPU slots. */
function poolsOf(devices: readonly EligibleDevice[]): EligibleDevice[][] {
  return [...Map.groupBy(devices, ({ node, kind }) => `${kind} ${node}`).values()]
}

/** Returns the groups of devices within which replicas of `count` shards can form. GPUs span nodes only if no node has enough. */
export function shardPoolsOf(devices: readonly EligibleDevice[], count: number): EligibleDevice[][] {
  const onNodes = poolsOf(devices).filter(pool => pool.length >= count)
  const trusted = devices.filter(({ kind, isTrusted }) => kind === 'gpu' && isTrusted)
  return trusted.length < count || onNodes.some(([first]) => first!.kind === 'gpu') ? onNodes : [trusted, ...onNodes]
}

/** Nothing is refused because of a device that does not report its memory. */
function memoryOf({ memory }: EligibleDevice): number {
  return memory || Number.POSITIVE_INFINITY
}

function counts(from: number, to = MAX_MODEL_PARTS): number[] {
  return Array.from({ length: Math.min(to, MAX_MODEL_PARTS) - from + 1 }, (_, i) => from + i)
}
