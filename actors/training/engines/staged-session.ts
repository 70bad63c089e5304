import type { TrainingStage } from '../../../models/index.ts'
import * as ort from '../onnx-runtime.ts'
import { openSession, type Session, type Tensors } from './session.ts'

/**
 * The sessions of a training graph's stages, run one after the other. What one leaves for later ones lies in memory that is made once: a value's
 * shape depends on the size of the batch alone, and is known from the first batch of that size.
 */
export class StagedSession {
  readonly #stages: { session: Session; from: number }[]
  readonly #shapes = new Map<string, readonly number[]>()
  readonly #memory = new Map<string, { type: ort.Tensor['type']; data: ort.Tensor['data'] }>()

  private constructor(stages: { session: Session; from: number }[]) {
    this.#stages = stages
  }

  static async create(stages: readonly TrainingStage[], options: { provider: string; threads: number }): Promise<StagedSession> {
    const made = []
    for (const { graph, from } of stages) made.push({ session: await openSession(graph, options), from })
    return new StagedSession(made)
  }

  /**
   * @param fetches - where the training graph's outputs shall lie
   * @param count - samples of the batch
   * @param onStage - a stage has run: gradients of parameters from float `from` on are there
   */
  async run(feeds: Tensors, fetches: Tensors, count: number, onStage: (from: number) => void): Promise<void> {
    const values = { ...feeds }
    for (const { session, from } of this.#stages) {
      const wanted = session.outputNames.map(name => [name, fetches[name] ?? this.#kept(name, count)] as const)
      const given = Object.fromEntries(session.inputNames.map(name => [name, values[name]!]))
      const results = await session.run(given, Object.fromEntries(wanted))
      for (const [name, place] of wanted) {
        values[name] = place ?? results[name]!
        if (place === null) this.#keep(name, count, results[name]!)
      }
      onStage(from)
    }
  }

  #kept(name: string, count: number): ort.Tensor | null {
    const dims = this.#shapes.get(`${count} ${name}`)
    const memory = this.#memory.get(name)
    if (dims === undefined || memory === undefined) return null
    const size = dims.reduce((a, b) => a * b, 1)
    return new ort.Tensor(memory.type, (memory.data as Float32Array).subarray(0, size), dims)
  }

  #keep(name: string, count: number, { type, data, dims }: ort.Tensor): void {
    this.#shapes.set(`${count} ${name}`, dims)
    if ((this.#memory.get(name)?.data.length ?? -1) >= data.length) return
    // Not what the session gave: that is memory of onnxruntime's own.
    this.#memory.set(name, { type, data: (data as Float32Array).slice() })
  }
}
