// Drives the PyTorch engines of a replica's parts in this process, as their trainers would, without a mesh.
import { mkdtempSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { AbortedError } from '../../../common/index.ts'
import { WORK_FOLDER } from '../../../files/projects/index.ts'
import type { JobSpec } from '../../../node/service-types.ts'
import { SCRIPT_FORMAT } from '../../../training/checkpoint/earlier-scripts.ts'
import { createArenas, initializeParameters, resizeOptimizer, type TrainerArenas, tensorsOf } from '../../../training/engines/arenas.ts'
import type { Batch, Engine, EngineContext, Outcome } from '../../../training/engines/engine.ts'
import { pytorchEngine } from '../../../training/engines/pytorch/definition.ts'
import { UNKNOWN_DATA } from '../../../training/engines/pytorch/own-data.ts'
import type { CheckedScript } from '../../../training/engines/script/description.ts'
import { OWN_DATA } from '../../../training/names/pytorch.ts'
import type { ReplicaLink } from '../../../training/spec/parts.ts'
import { splitOf } from '../../../training/spec/split.ts'
import { OptimizerStep } from '../../../training/trainer/run/optimizer-step.ts'

export interface Member {
  engine: Engine
  arenas: TrainerArenas
  updates: OptimizerStep
}

/** Returns a batch of the dataset in a model's file. */
export function samples(ids: number[], split: 'train' | 'test' = 'train'): Batch {
  const filled = (value: number) => ({ data: new Int32Array(ids.length).fill(value), shape: [ids.length] })
  const inputs = { isTest: filled(Number(split === 'test')) }
  return { count: ids.length, ids: Uint32Array.from(ids), inputs, labels: filled(-1), ...(split === 'train' && { epoch: 0 }) }
}

/** Returns links that connect `count` parts through queues in memory. */
export function linksIn(folder: string, count: number, signal: AbortSignal): ReplicaLink[] {
  const slots = new Map<string, PromiseWithResolvers<Uint8Array>>()
  const counts = new Map<string, number>()
  const ended = new Promise<never>((_, reject) => signal.addEventListener('abort', () => reject(new AbortedError('the generation ended'))))
  ended.catch(() => {})
  const next = (side: string, pair: string) => {
    counts.set(side + pair, (counts.get(side + pair) ?? 0) + 1)
    const key = `${pair} ${counts.get(side + pair)}`
    const slot = slots.get(key) ?? Promise.withResolvers<Uint8Array>()
    if (!slots.delete(key)) slots.set(key, slot)
    return slot
  }
  return Array.from({ length: count }, (_, own) => ({
    folder,
    signal,
    send: async (part, data) => (signal.aborted ? ended : next('send', `${own}>${part}`).resolve(data)),
    receive: part => Promise.race([ended, next('receive', `${part}>${own}`).promise])
  }))
}

/** One replica of a job whose file has its own datasets. Without `shard` or `pipeline`, it has one member with the whole model. */
export class Replica {
  members: Member[] = []
  steps = 0
  readonly log: string[] = []
  generation = new AbortController()
  readonly #python: string
  readonly #folder: string
  readonly #spec: JobSpec
  readonly #findings = new Map<string, unknown>()
  #script: EngineContext['script']

  constructor(python: string, parent: string, spec: Partial<JobSpec> & { model: string }) {
    const defaults = { data: OWN_DATA, seed: 1, lr: 0.01, epochs: 1, logEvery: 1, strategy: 'allreduce', schedule: { policy: 'fixed' } }
    this.#python = python
    this.#folder = mkdtempSync(join(parent, 'job-'))
    this.#spec = { ...defaults, optimizer: { name: 'sgd' }, ...(spec.scriptArgs && { ownSeed: true }), ...spec } as JobSpec
  }

  /** Checks the job as the submitting node or the first trainers do, opens all parts, and joins the first generation. */
  async start(): Promise<this> {
    for (const { name, content } of await pytorchEngine(this.#python).collect!(this.#spec, '')) {
      writeFileSync(join(this.#folder, name), content as Uint8Array)
    }
    const { scriptArgs, pipeline } = this.#spec
    if (scriptArgs !== undefined) this.#script = { format: SCRIPT_FORMAT, ...(pipeline === undefined && { isUnchecked: true }) }
    if (!this.#script?.isUnchecked) await (await this.#open({ mode: 'check', plan: { stepSamples: 4 } })).close()
    this.members = await Promise.all(Array.from({ length: splitOf(this.#spec)?.count ?? 1 }, (_, index) => this.#member(index)))
    if (this.#script?.isUnchecked) {
      const [checked] = await Promise.all(this.members.map(({ engine }) => engine.script!.check()))
      this.#script = { format: SCRIPT_FORMAT, signature: JSON.stringify((checked as CheckedScript).signature) }
    }
    for (const { engine } of this.members) await engine.script?.store()
    await this.join()
    return this
  }

  /** Ends the generation, and starts the next one. */
  async join(): Promise<void> {
    this.generation.abort()
    this.generation = new AbortController()
    const links = linksIn(mkdtempSync(join(this.#folder, 'link-')), this.members.length, this.generation.signal)
    await Promise.all(this.members.map(({ engine }, index) => engine.replica?.join(links[index]!)))
  }

  /** Replaces a member with a new one that has the state in its arenas, as if another replica had sent that. */
  async replace(index: number): Promise<void> {
    const { engine, arenas } = this.members[index]!
    await engine.close()
    const member = await this.#member(index)
    member.arenas.parameters.set(arenas.parameters)
    if (engine.script !== undefined) resizeOptimizer(member.arenas, arenas.optimizer.length)
    member.arenas.optimizer.set(arenas.optimizer)
    member.arenas.gradients.set(arenas.gradients)
    member.engine.script?.invalidate()
    this.members[index] = member
  }

  /** Computes one step from its micro-batches and applies it. Returns each member's outcome of the last micro-batch. */
  async step(...batches: Batch[]): Promise<Outcome[]> {
    const outcomes = await this.compute(...batches)
    await this.update()
    return outcomes
  }

  async compute(...batches: Batch[]): Promise<Outcome[]> {
    let outcomes: Outcome[] = []
    for (const [index, batch] of batches.entries()) {
      const options = { microBatch: { index, count: batches.length }, isMain: true }
      outcomes = await Promise.all(this.members.map(({ engine }) => engine.forwardBackward(batch, options)))
    }
    return outcomes
  }

  /** Applies the gradients in the arenas. */
  async update(): Promise<void> {
    const squares = await Promise.all(this.members.map(({ engine }) => engine.replica?.gradientSquares('host')))
    const gradientNorm = squares[0] === undefined ? undefined : Math.sqrt(squares.reduce((a, b) => a! + b!)!)
    await Promise.all(this.members.map(member => this.#update(member, gradientNorm)))
    this.steps++
  }

  evaluate(batch: Batch): Promise<Outcome[]> {
    return Promise.all(this.members.map(({ engine, arenas }) => engine.forward(batch, arenas.parameters, { collect: 'first' })))
  }

  /** Brings the state of resident engines into the arenas. */
  async download(): Promise<void> {
    for (const { engine } of this.members)
      for (const arena of ['parameters', 'optimizer'] as const) await engine.device.resident?.download(arena)
  }

  /** Returns the trained parameters and the buffers of the whole model, by name. */
  async tensors(): Promise<Record<string, number[]>> {
    await this.download()
    const tensors: Record<string, number[]> = {}
    for (const { engine, arenas } of this.members) {
      for (const { name, offset, size, copy } of tensorsOf(engine)) {
        if (!copy && name !== '@missed') tensors[name] = [...(tensors[name] ?? []), ...arenas.parameters.subarray(offset, offset + size)]
      }
    }
    return tensors
  }

  async close(): Promise<void> {
    this.generation.abort()
    await Promise.all(this.members.map(({ engine }) => engine.close()))
  }

  async #update({ engine, arenas, updates }: Member, gradientNorm: number | undefined): Promise<void> {
    const progress = { step: this.steps, epoch: 0 }
    const [rate, denominator] = [updates.rate(this.steps), arenas.gradients.at(-3)!]
    if (engine.device.resident === undefined) return updates.apply(arenas, this.steps, 1, 0, gradientNorm)
    await engine.device.resident.update({ rate, denominator, gradients: 'host', half: false, progress, gradientNorm, isMain: true })
  }

  #open(context: Pick<EngineContext, 'mode' | 'plan' | 'part'>): Promise<Engine> | Engine {
    const common = { data: { ...UNKNOWN_DATA, upcoming: () => [] }, spec: this.#spec, folder: this.#folder, provider: 'cpu', threads: 1 }
    const log = context.mode === 'check' ? undefined : (_: string, lines: string[]) => void this.log.push(...lines)
    const agree = async (name: string, value: unknown) => {
      const isFirst = value !== null && !this.#findings.has(name)
      if (isFirst) this.#findings.set(name, value)
      return { value: this.#findings.get(name) ?? null, isFirst }
    }
    return pytorchEngine(this.#python).open({ ...common, ...context, log, agree, script: this.#script })
  }

  /** Returns the path of a file in the first part's `job.output_dir`. */
  outputFile(name: string): string {
    return join(this.#folder, `${WORK_FOLDER}-check`, 'output-0', name)
  }

  async #member(index: number): Promise<Member> {
    const split = splitOf(this.#spec)
    const engine = await this.#open({ mode: 'train', part: split && { ...split, index } })
    const updates = new OptimizerStep(engine, this.#spec)
    const sizes = { parameters: engine.layout.total, statistics: engine.statistics.total, optimizer: updates.optimizer.stateFloats }
    const arenas = createArenas(sizes)
    initializeParameters(engine, this.#spec.seed, arenas.parameters)
    await engine.start(arenas)
    return { engine, arenas, updates }
  }
}

/** Returns the largest difference between two sets of tensors, which is infinite if their names or sizes differ. */
export function largestDifference(first: Record<string, number[]>, second: Record<string, number[]>): number {
  const differences = Object.keys({ ...first, ...second }).flatMap(name => {
    const [a, b] = [first[name], second[name]]
    return a === undefined || a.length !== b?.length ? [Number.POSITIVE_INFINITY] : a.map((value, i) => Math.abs(value - b[i]!))
  })
  return differences.reduce((a, b) => Math.max(a, b), 0)
}
