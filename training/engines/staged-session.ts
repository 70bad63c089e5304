import type { TrainingStage } from '../../models/index.ts'
import * as ort from '../platform/onnx-runtime.ts'
import type { StepOptions } from './engine.ts'
import { exchange } from './exchange.ts'
import { openSession, type Session, type SessionSettings, type Tensors } from './session.ts'

type Stage = Omit<TrainingStage, 'graph'> & { session: Session }

/**
 * Runs the stages of a training graph in order, each in a session of its own. Intermediate values that pass between stages use
 * buffers that are reused across steps. Their shapes depend only on the shapes of the batch, and are recorded when those are first seen.
 */
export class StagedSession {
  readonly #stages: Stage[]
  readonly #shapes = new Map<string, readonly number[]>()
  readonly #memory = new Map<string, { type: ort.Tensor['type']; data: ort.Tensor['data'] }>()

  private constructor(stages: Stage[]) {
    this.#stages = stages
  }

  static async create(stages: readonly TrainingStage[], settings: SessionSettings): Promise<StagedSession> {
    const made = []
    for (const { graph, ...stage } of stages) made.push({ ...stage, session: await openSession(graph, settings) })
    return new StagedSession(made)
  }

  /**
   * @param fetches - the tensors to write the training graph's outputs to
   * @param key - identifies the shapes of the batch's tensors
   * @param onStage - called after each stage that completes a bucket, when the gradients are final from index `from` to the end
   */
  async run(
    feeds: Tensors,
    fetches: Tensors,
    key: string,
    onStage: (from: number) => void,
    allreduce?: StepOptions['allreduce']
  ): Promise<void> {
    const values = { ...feeds }
    for (const { session, from, exchange: point } of this.#stages) {
      const wanted = session.outputNames.map(name => [name, fetches[name] ?? this.#cachedOutput(name, key)] as const)
      const given = Object.fromEntries(session.inputNames.map(name => [name, values[name]!]))
      const results = await session.run(given, Object.fromEntries(wanted))
      for (const [name, place] of wanted) {
        values[name] = place ?? results[name]!
        if (place === null) this.#cacheOutput(name, key, results[name]!)
      }
      if (point === undefined) onStage(from)
      else {
        const vector = (values[point.local]!.data as Float32Array).slice()
        await exchange(point.kind, vector, allreduce)
        values[point.global] = new ort.Tensor('float32', vector, [vector.length])
      }
    }
  }

  async release(): Promise<void> {
    for (const { session } of this.#stages) await session.release()
  }

  #cachedOutput(name: string, key: string): ort.Tensor | null {
    const dims = this.#shapes.get(`${key} ${name}`)
    const memory = this.#memory.get(name)
    if (dims === undefined || memory === undefined) return null
    const size = dims.reduce((a, b) => a * b, 1)
    return new ort.Tensor(memory.type, (memory.data as Float32Array).subarray(0, size), dims)
  }

  #cacheOutput(name: string, key: string, { type, data, dims }: ort.Tensor): void {
    this.#shapes.set(`${key} ${name}`, dims)
    if ((this.#memory.get(name)?.data.length ?? -1) >= data.length) return
    // Copy the result, because ONNX Runtime owns the memory that the session returned.
    this.#memory.set(name, { type, data: (data as Float32Array).slice() })
  }
}
