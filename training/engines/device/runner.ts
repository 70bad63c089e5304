// These are the copies of the whole model in a step, where M is 4 bytes for each parameter and running statistic:
//
// Job                                                           To the GPU                   From the GPU
// One trainer, a local step, or allreduce in one device group   Nothing                      Nothing
// Allreduce between device groups of N GPUs                     M/N                          M/N
// Allreduce through the host                                    M                            M
// Allreduce with --codec fp16 or bf16                           About M/2                    About M/2
// The end of a round of local steps                             M                            M and the optimizer's state
// A step of gossip with exchanges, for which the GPU waits      M, if it has merged          M
// Other asynchronous strategies, backup workers, demo and Muon  M                            M
// A checkpoint, an evaluation or a check for drift              M for some evaluations       M and the optimizer's state
//
// These are the smaller copies, and how they are made:
//
// - Each micro-batch downloads 12 bytes: the loss, its denominator and the number of correct predictions.
// - Clipping downloads one number per step, and so does the check for float16 overflows. LARS and LAMB download two norms per tensor.
// - A bucket is downloaded when its stage ends. Its allreduce overlaps the later stages, but the download does not.
// - Copies in 16 bits use float16 with one scale per tensor, also for the codec bf16. Running statistics keep their 32 bits.
//
// ONNX Runtime keeps cuDNN's plan for a convolution only for the last shape that it has seen. If the micro-batches of a step have two
// sizes, as is usual with `--balance`, the trainer therefore opens the graph twice.
//
// Every built-in optimizer but Muon runs on the GPU, with the same float32 operations as on a CPU, so a step uploads only its batch and the
// optimizer's scalars. That needs Linux and the native addon. test/cuda/graphs.test.ts sets budgets for a step.
//
// A trainer reports the bytes that it has copied, and `mesh train` prints the sums when it ends. They miss the copies within a session of
// ONNX Runtime, which the trainer's log reports as `Memcpy nodes`. Those come from operators that fall back to the CPU, and from arithmetic
// on shapes.
import pLimit from 'p-limit'
import type { TrainingGraph, TrainingStage } from '../../../models/index.ts'
import type { NativeTensor } from '../../../native/index.ts'
import { createOptimizerWith } from '../../optimizers/index.ts'
import { type PlacedTensor, tensorsOf } from '../arenas.ts'
import type { Outcome, ResidentArena, ResidentState, ResidentUpdate, StepOptions } from '../engine.ts'
import { exchange } from '../exchange.ts'
import { type GraphBatch, type GraphRunner, inputsOf, type RunnerInit } from '../onnx-runner.ts'
import { DeviceArena } from './arena.ts'
import { type Call, FormulaBatches } from './batches.ts'
import { Device, type DeviceSession, type Formula, vector } from './device.ts'
import { HalfCopies } from './half-copies.ts'
import { NcclExchange } from './nccl-exchange.ts'
import { deviceKernels } from './update-kernels.ts'

type Values = Record<string, NativeTensor>
type Stage = TrainingStage & DeviceSession

/** Adds a gradient to the `sum` of the earlier micro-batches, if there is one. A new statistic first becomes its weighted change. */
const addGradient: Formula = (apply, { result, before, denominator, sum }): Record<string, string> => {
  const gradient = before === undefined ? result : apply('Mul', [apply('Sub', [result, before]), denominator])
  return sum === undefined ? { "result'": gradient } : { "sum'": apply('Add', [sum, gradient]) }
}
const addMean: Formula = (apply, { a, b, denominator }) => ({ "a'": apply('Add', [a, apply('Div', [b, denominator])]) })

/**
 * Runs a training graph with its tensors on a device, and blocks the calling thread meanwhile. The gradients of micro-batches and the
 * values between stages always stay there. With `init.optimizer`, so do the parameters and the optimizer state. Without it, the host owns
 * the parameters, and every step uploads them.
 */
export class DeviceRunner implements GraphRunner {
  readonly resident: ResidentState | undefined
  readonly deviceExchange: NcclExchange | undefined
  readonly #device: Device
  readonly #batches: FormulaBatches
  readonly #graph: TrainingGraph
  readonly #isVolatile: boolean
  /** The parameters and running statistics by the names of the graph's inputs, and by the names of their gradients or new values. */
  readonly #inputs: Map<string, PlacedTensor>
  readonly #outputs: Map<string, PlacedTensor>
  /** The places of the parameters and of the running statistics, without the empty ones. */
  readonly #trainable: PlacedTensor[]
  readonly #statistics: PlacedTensor[]
  readonly #parameters: DeviceArena
  readonly #gradients: DeviceArena
  readonly #stages: Stage[]
  /** The size of the step's first micro-batch, and the sessions for those of another size. See {@link #stagesFor}. */
  #firstSize = 0
  #otherStages: Stage[] | undefined
  /** The loss, its denominator, the correct predictions and the samples, summed over the micro-batches so far. */
  readonly #tail = new Float32Array(4)
  #evaluation: { session: DeviceSession; parameters?: DeviceArena } | undefined
  #half: { copies: HalfCopies | undefined } | undefined
  #gradientsArePinned = false
  readonly #inTurn = pLimit(1)

  constructor(init: RunnerInit) {
    const { layout, state, outputs, stages = [{ graph: init.graph.train, from: 0 }] } = init.graph
    const device = new Device(init)
    const places = tensorsOf({ layout, statistics: state })
    this.#device = device
    this.#batches = new FormulaBatches(device, init.provider)
    this.#graph = init.graph
    this.#isVolatile = init.volatile === true
    this.#inputs = new Map(places.map(place => [place.name, place]))
    this.#outputs = new Map([...outputs.gradients, ...outputs.states].map((name, i) => [name, places[i]]))
    this.#trainable = places.filter(({ offset, size }) => size > 0 && offset < layout.total)
    this.#statistics = places.filter(({ offset, size }) => size > 0 && offset >= layout.total)
    this.#parameters = new DeviceArena(device, init.parameters)
    this.#gradients = new DeviceArena(device, init.gradients)
    this.#stages = stages.map(stage => ({ ...stage, ...device.open(stage.graph) }))
    device.pin(init.parameters)
    if (init.optimizer === undefined) return
    const kernels = deviceKernels(device, this.#batches, this.#trainable)
    const optimizer = createOptimizerWith(kernels, init.optimizer.spec, layout)
    const arenas: Record<ResidentArena, DeviceArena> = {
      parameters: this.#parameters,
      // The state of a volatile engine starts as zeros; see `EngineContext.localUpdates`.
      optimizer: new DeviceArena(device, init.optimizer.state, this.#isVolatile)
    }
    const ranges = { parameters: this.#parameters.whole(), gradients: this.#gradients.whole(), state: arenas.optimizer.whole() }
    const step = (rate: number, scale: number) => kernels.collect(() => optimizer.apply({ ...ranges, rate, scale }))
    this.resident = {
      update: update => this.#inTurn(() => this.#update(step, update)),
      download: arena => this.#inTurn(() => arenas[arena].download()),
      invalidate: arena => void this.#inTurn(() => arenas[arena].clear())
    }
    if (init.provider !== 'cuda') return
    this.deviceExchange = new NcclExchange({
      device,
      gradients: this.#gradients,
      places: [...this.#trainable, ...this.#statistics],
      length: init.parameters.length,
      inTurn: this.#inTurn,
      isPinned: () => this.#gradientsArePinned
    })
  }

  get copied(): Device['copied'] {
    return this.#device.copied
  }

  forwardBackward(batch: GraphBatch, options: StepOptions = {}): Promise<Outcome> {
    return this.#inTurn(async () => {
      const start = performance.now()
      const { index, count } = options.microBatch ?? { index: 0, count: 1 }
      const last = index === count - 1
      if (index === 0) this.#startStep()
      const { fetches, read } = this.#scalarOutputs()
      const values: Values = inputsOf(this.#graph, batch, options)
      const { length } = this.#parameters.host
      const stages = this.#stagesFor(index, batch.count)
      let end = length
      try {
        for (const [name, input] of Object.entries(values)) {
          // Each session would upload an input again.
          if (stages.filter(({ onDevice }) => onDevice.has(name)).length > 1) values[name] = this.#device.uploadTensor(input)
        }
        for (const [i, stage] of stages.entries()) {
          const results = this.#runStage(stage, values, fetches)
          if (stage.exchange !== undefined) {
            const { kind, local, global } = stage.exchange
            const combined = new Float32Array(values[local].dims[0])
            this.#device.download(values[local], combined)
            await exchange(kind, combined, options.allreduce)
            values[global] = vector(combined)
          }
          this.#freeUnneeded(values, stages.slice(i + 1))
          if (stage.exchange !== undefined) continue
          this.#addGradients(results, read().denominator, index > 0)
          if (end === length) {
            const { lossSum, denominator, correct } = read()
            for (const [i, value] of [lossSum, denominator, correct, batch.count].entries()) this.#tail[i] += value
            if (last) this.#gradients.host.set(this.#tail, length)
          }
          if (last && !options.keepGradients) this.#downloadGradients(stage.from, end, options.half)
          end = stage.from
          if (last && stage.from > 0) options.onReady?.(stage.from)
        }
      } finally {
        this.#freeUnneeded(values, [])
      }
      const checked = last && options.keepGradients && options.lossScale !== undefined
      return { ...read(), ...(checked ? { overflow: this.#overflowed() } : {}), computeMs: performance.now() - start }
    })
  }

  forward(batch: GraphBatch, parameters: Float32Array, { unchanged = false } = {}): Promise<Outcome> {
    return this.#inTurn(() => {
      this.#evaluation ??= { session: this.#device.open(this.#graph.evaluate) }
      const start = performance.now()
      if (!unchanged) this.#forgetEvaluated()
      const own = this.resident !== undefined && parameters === this.#parameters.host
      if (!own) this.#evaluation.parameters ??= new DeviceArena(this.#device, parameters)
      const { session, parameters: arena = this.#parameters } = this.#evaluation
      const { fetches, read } = this.#scalarOutputs()
      this.#device.run(session, this.#feeds(session, inputsOf(this.#graph, batch), arena), fetches)
      return { ...read(), computeMs: performance.now() - start }
    })
  }

  async close(): Promise<void> {
    await this.deviceExchange?.close()
    await this.#inTurn(() => this.#device.close())
  }

  /** Pinning allocates the whole arena, so it waits until gradients first pass through the host. */
  #pinGradients(): void {
    if (this.#gradientsArePinned) return
    this.deviceExchange?.unpinSlice()
    this.#device.pin(this.#gradients.host)
    this.#gradientsArePinned = true
  }

  /**
   * The micro-batches of a step differ by one sample if their number does not divide the trainer's share, as is usual with `--balance`. A
   * session would then plan all its convolutions anew twice per step, so the second size gets sessions of its own.
   */
  #stagesFor(microBatch: number, size: number): Stage[] {
    if (microBatch === 0) this.#firstSize = size
    if (size === this.#firstSize || !this.#graph.hasPlans) return this.#stages
    this.#otherStages ??= this.#stages.map(stage => ({ ...stage, ...this.#device.open(stage.graph) }))
    return this.#otherStages
  }

  #startStep(): void {
    this.#tail.fill(0)
    this.#gradients.clear()
    // An evaluation can continue during asynchronous steps and those that update on the host, but otherwise it is over.
    if (this.resident === undefined) this.#parameters.clear()
    else if (!this.#isVolatile) this.#forgetEvaluated()
  }

  #forgetEvaluated(): void {
    if (this.#evaluation === undefined) return
    this.#evaluation.parameters?.clear()
    this.#evaluation.parameters = undefined
  }

  #scalarOutputs() {
    const { lossSum, denominator, correct } = this.#graph.outputs
    const data = new Float32Array(3)
    const tensors = [lossSum, denominator, correct].map((name, i) => [name, { type: 'float32', dims: [], data: data.subarray(i, i + 1) }])
    return { fetches: Object.fromEntries(tensors) as Values, read: () => ({ lossSum: data[0], denominator: data[1], correct: data[2] }) }
  }

  #feeds({ session }: DeviceSession, values: Values, parameters: DeviceArena): Values {
    const feeds: Values = {}
    for (const name of session.inputNames) {
      const place = this.#inputs.get(name)
      if (place === undefined) feeds[name] = values[name]
      else feeds[name] = { ...(place.size > 0 ? parameters.get(place) : EMPTY), dims: place.shape }
    }
    return feeds
  }

  /** Adds what later stages need to `values`, and returns the gradients and new statistics, which the caller must release. */
  #runStage(stage: DeviceSession, values: Values, scalars: Values): Map<PlacedTensor, NativeTensor> {
    const results = new Map<PlacedTensor, NativeTensor>()
    const fetches: Record<string, NativeTensor | null> = {}
    try {
      for (const name of stage.session.outputNames) {
        const place = this.#outputs.get(name)
        if (place === undefined) fetches[name] = scalars[name] ?? null
        else {
          if (place.size > 0) results.set(place, this.#device.allocate([place.size]))
          fetches[name] = { ...(results.get(place) ?? EMPTY), dims: place.shape }
        }
      }
      Object.assign(values, this.#device.run(stage, this.#feeds(stage, values, this.#parameters), fetches))
    } catch (error) {
      // A step that has run out of memory is repeated with smaller micro-batches.
      for (const result of results.values()) this.#device.release(result)
      throw error
    }
    return results
  }

  #freeUnneeded(values: Values, later: DeviceSession[]): void {
    const needed = new Set(later.flatMap(({ session }) => session.inputNames))
    for (const [name, value] of Object.entries(values)) {
      if (needed.has(name)) continue
      this.#device.free(value)
      delete values[name]
    }
  }

  /** Stores gradients, and the weighted changes that lead to new statistics. @param accumulate - whether to add to the stored values */
  #addGradients(results: Map<PlacedTensor, NativeTensor>, denominator: number, accumulate: boolean): void {
    const calls: Call[] = []
    for (const [place, result] of results) {
      const isStatistic = place.offset >= this.#graph.layout.total
      if (!isStatistic && !accumulate) continue
      const vectors: Values = { result }
      if (isStatistic) vectors['before'] = this.#parameters.get(place)
      if (accumulate) vectors['sum'] = this.#gradients.get(place)
      calls.push({ formula: addGradient, vectors, scalars: isStatistic ? { denominator } : {} })
    }
    this.#batches.update(calls)
    for (const [place, result] of results) {
      if (accumulate) this.#device.release(result)
      else this.#gradients.set(place, result)
    }
  }

  #halfCopies(): HalfCopies | undefined {
    this.#half ??= { copies: HalfCopies.create(this.#device, Math.max(1, ...this.#trainable.map(({ size }) => size))) }
    return this.#half.copies
  }

  /** Running statistics are always copied in 32 bits, as codecs leave them. */
  #downloadGradients(from: number, end: number, half = false): void {
    const download = (places: PlacedTensor[], copier: Device | HalfCopies) => {
      for (const place of places) {
        if (place.offset >= from && place.offset < end) copier.download(this.#gradients.get(place), this.#gradients.hostView(place))
      }
    }
    this.#pinGradients()
    download(this.#trainable, (half && this.#halfCopies()) || this.#device)
    download(this.#statistics, this.#device)
  }

  #overflowed(): boolean {
    const tensors = [...this.#trainable, ...this.#statistics].map(place => this.#gradients.get(place))
    return !Number.isFinite(this.#batches.sumSquares(tensors))
  }

  /** @param step - returns the calls that make up the optimizer's step */
  #update(step: (rate: number, scale: number) => Call[], { rate, denominator, gradients: side, half }: ResidentUpdate): void {
    const [parameters, gradients] = [this.#parameters, this.#gradients]
    if (side === 'host') {
      this.#pinGradients()
      gradients.clear()
      const copies = half ? this.#halfCopies() : undefined
      if (copies !== undefined) for (const place of this.#trainable) gradients.set(place, copies.upload(gradients.hostView(place)))
    }
    const statistics = this.#statistics.map(place => ({
      formula: addMean,
      vectors: { a: parameters.get(place), b: gradients.get(place) },
      scalars: { denominator }
    }))
    this.#batches.update([...step(rate, 1 / denominator), ...statistics])
  }
}

const EMPTY = { type: 'float32', data: new Float32Array(0) }
