import type { GroupRecord } from '../../../jobs/records.ts'
import type { Host } from '../../../mesh/simulation/index.ts'
import { type Generation, Generations, type StateTask } from '../../../training/trainer/loops/generations-core.ts'
import type { Roster, Trainer } from '../programs/trainer.ts'
import { COSTS, type Machines } from './machines.ts'

const PASS_MS = COSTS.stateBytes / COSTS.memoryRate

export const nodeOf = (trainer: string): string => trainer.split('.')[0]

/**
 * A script's trainer with a large state on a GPU. The real `Generations` decides where it gets that state. A step is one meeting of all
 * ranks instead of their messages, and the hash of a state is its step. Under gossip it steps alone, and no strategy runs.
 */
export class SizedTrainer implements Trainer {
  readonly name: string
  readonly generations: Generations
  readonly part = undefined
  readonly origin = undefined
  readonly state = []
  ready = false
  initialised = false
  progress = { step: 0, epoch: 0, position: 0 }
  paused: boolean | undefined
  isGossiping = false
  reportsAt = 0
  readonly #host: Host
  readonly #machines: Machines
  readonly #ended = new AbortController()
  #pauses: number | undefined
  #isListed = false

  constructor(name: string, host: Host, machines: Machines) {
    this.name = name
    this.generations = new Generations(name)
    this.#host = host
    this.#machines = machines
  }

  begin(): void {
    this.#after(COSTS.loadMs * (1 + this.#host.random.float()), this.#ended.signal, () => {
      this.ready = true
      this.#enter()
    })
  }

  end(): void {
    this.#ended.abort()
    this.generations.current?.end()
    this.#host.observe('killed', { trainer: this.name })
  }

  freeze(generation: number) {
    // The state is copied to the host and hashed, once for each fence.
    const isNew = this.initialised && generation > this.generations.fence
    if (isNew) this.reportsAt = this.#host.now() + 2 * PASS_MS * (0.9 + 0.2 * this.#host.random.float())
    this.generations.freeze(generation)
    return { ...this.generations.report(this), hash: this.initialised ? String(this.progress.step) : '' }
  }

  adopt(group: GroupRecord): void {
    this.generations.accept(group)
    this.#enter()
  }

  announcePause(generation: number | undefined): void {
    if (generation === undefined || generation === this.#pauses) return
    this.#pauses = generation
    this.#machines.signal(`pause of ${generation}`)
  }

  listed({ initial, training }: Roster): void {
    if (this.#isListed) return
    this.#isListed = true
    const { signal } = this.#ended
    const step = (): void => {
      this.isGossiping = this.initialised = true
      this.#host.observe('training', { trainer: this.name })
      this.progress = { ...this.progress, step: this.progress.step + 1 }
      this.#after(COSTS.stepMs, signal, step)
    }
    if (initial.includes(this.name)) return void this.#load(signal, step)
    const from = [nodeOf(training[this.#host.random.int(training.length)])]
    this.#machines.transfer({ from, to: this.#host.name, bytes: COSTS.parameterBytes, signal, done: step })
  }

  #after(ms: number, signal: AbortSignal, run: () => void): void {
    this.#host.later(ms, () => signal.aborted || run())
  }

  #load(signal: AbortSignal, done: () => void): void {
    const loaded = () => {
      this.initialised = true
      done()
    }
    if (this.#machines.saved === undefined) loaded()
    else this.#machines.fetchCheckpoint(this.#host.name, () => this.#after(COSTS.stateBytes / COSTS.diskRate + PASS_MS, signal, loaded))
  }

  #enter(): void {
    const generation = this.ready && this.generations.enter() ? this.generations.current : undefined
    if (generation === undefined) return
    this.paused = false
    const tasks = generation.acquireState(this, this.#machines.hasTrees ? generation.forwarder : undefined)
    const resume = (): void => {
      if (generation.signal.aborted) return
      const next = tasks.next(String(this.progress.step))
      if (!next.done) return void this.#perform(next.value, generation, resume)
      if (generation.isDonor) this.#machines.signal(`${this.name} offers ${generation.record.generation}`)
      this.#train(generation)
    }
    resume()
  }

  #perform(task: StateTask, { record, signal }: Generation, done: () => void): void {
    if (task.type === 'hash') return void this.#after(PASS_MS, signal, done)
    if (task.type === 'load') return void this.#load(signal, done)
    // The trainers of a node share one copy, which the first of them fetches.
    const machines = this.#machines
    const to = this.#host.name
    const copy = `state ${record.generation} on ${to}`
    machines.when(copy, 1, () => this.#after(PASS_MS, signal, done))
    if (record.resume.from.some(holder => nodeOf(holder) === to)) return void machines.signal(copy)
    if (machines.has(`request for ${copy}`)) return
    machines.signal(`request for ${copy}`)
    const flow = { from: [nodeOf(task.donor)], to, bytes: COSTS.stateBytes, signal, done: () => machines.signal(copy) }
    machines.when(`${task.donor} offers ${record.generation}`, 1, () => machines.transfer(flow))
  }

  #train(generation: Generation): void {
    const { record, signal } = generation
    const machines = this.#machines
    const sum = `step ${this.progress.step} of ${record.generation}`
    this.paused = machines.has(`pause of ${record.generation}`) && !machines.has(sum)
    if (this.paused) return
    machines.when(sum, record.members.length, () => {
      if (!signal.aborted) this.#host.observe('training', { trainer: this.name, ranks: record.members.length })
      this.#after(COSTS.stepMs, signal, () => {
        this.progress = { ...this.progress, step: this.progress.step + 1 }
        this.#train(generation)
      })
    })
    machines.signal(sum)
  }
}
