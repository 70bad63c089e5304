import type { GroupRecord } from '../../../actors/jobs/records.ts'
import type { Host } from '../../../mesh/simulation/index.ts'

export interface TrainerOptions {
  /** Goes on with the old generation though its node has reported how far it is: a broken variant. */
  unfrozen?: boolean
}

export type TrainerMessage =
  /** The gradient of `step`, and of the step before it; says that all before has been applied. */
  | { kind: 'gradient'; from: string; generation: number; step: number }
  | { kind: 'copy'; from: string; generation: number }
  | { kind: 'state'; generation: number; applied: number[] }

export interface TrainerPorts {
  /** To another member of the group. */
  tell(to: string, message: TrainerMessage): void
  complain(generation: number): void
}

/** Unanswered messages are repeated, and silence of the others is complained of, after so long, ms. */
const RESEND = 300
const PATIENCE = 1500

/**
 * A rank of a synchronous job without its numbers: it applies a step when the gradients of all members are there, and holds it for
 * committed once all have said that they applied it, or a later generation's record names it. Says `applied`, `committed`, `resumed`, and
 * `dropped` when it gives up a state for another's.
 */
export class SimulatedTrainer {
  readonly name: string
  generation = 0
  ready = false
  group: GroupRecord | undefined
  readonly #host: Host
  readonly #options: TrainerOptions
  readonly #ports: TrainerPorts
  /** Generation in which each step was applied; its length is the number of steps. */
  #applied: number[] = []
  #initialised = false
  /** No step is applied in generations before this one. */
  #frozen = 0
  /** The highest step of which each member has sent a gradient. */
  readonly #heard = new Map<string, number>()
  #committed = 0
  #moved = 0
  #ended = false

  constructor(name: string, host: Host, options: TrainerOptions, ports: TrainerPorts) {
    this.name = name
    this.#host = host
    this.#options = options
    this.#ports = ports
  }

  get step(): number {
    return this.#applied.length
  }

  begin(): void {
    this.ready = true
    this.#moved = this.#host.now()
    this.#host.setTimer(`trainer:${this.name}`, RESEND)
  }

  end(): void {
    this.#ended = true
    this.#host.observe('killed', { trainer: this.name })
  }

  /** Stops in all generations before `generation`. @returns what its voter reports */
  freeze(generation: number) {
    if (!this.#options.unfrozen) this.#frozen = Math.max(this.#frozen, generation)
    const progress = { step: this.step, epoch: 0, position: 0 }
    const hash = this.#applied.join()
    return { trainer: this.name, generation: this.generation, initialised: this.#initialised, hash, progress }
  }

  adopt(group: GroupRecord): void {
    if (group.generation <= this.generation || !group.members.some(m => m.trainer === this.name)) return
    this.group = group
    this.generation = group.generation
    this.#moved = this.#host.now()
    this.#heard.clear()
    const { step, from, hash } = group.resume
    if (from.length === 0) this.#resume([])
    else if (from.includes(this.name)) this.#resume(this.#applied.slice(0, step))
    else if (this.#initialised && this.#applied.join() === hash) this.#resume(this.#applied)
    else {
      this.#initialised = false
      this.#host.observe('dropped', { trainer: this.name })
      this.#ask()
    }
  }

  receive(message: TrainerMessage): void {
    if (message.generation !== this.generation || this.group === undefined) return
    if (message.kind === 'gradient') {
      this.#heard.set(message.from, Math.max(message.step, this.#heard.get(message.from) ?? -1))
      this.#advance()
    } else if (message.kind === 'copy') {
      const { step, from } = this.group.resume
      // Steps of this generation are not in it: all begin with the same.
      if (from.includes(this.name)) this.#ports.tell(message.from, { ...message, kind: 'state', applied: this.#applied.slice(0, step) })
    } else if (!this.#initialised) this.#resume(message.applied)
  }

  timer(id: string): void {
    if (id !== `trainer:${this.name}` || this.#ended) return
    this.#host.setTimer(id, RESEND)
    if (this.group === undefined) return
    if (this.#initialised) this.#say()
    else this.#ask()
    if (this.#host.now() - this.#moved > PATIENCE) this.#ports.complain(this.generation)
  }

  #ask(): void {
    for (const to of this.group!.resume.from) this.#ports.tell(to, { kind: 'copy', from: this.name, generation: this.generation })
  }

  #resume(applied: number[]): void {
    this.#initialised = true
    this.#applied = [...applied]
    const { generation, step } = this
    const { members, resume } = this.group!
    this.#host.observe('resumed', { trainer: this.name, generation, step, members: members.map(m => m.trainer), from: resume.from.length })
    this.#committed = 0
    this.#commit(step)
    this.#say()
    this.#advance()
  }

  #say(): void {
    const { step, generation, name } = this
    this.#heard.set(name, step)
    for (const { trainer } of this.group!.members) {
      if (trainer !== name) this.#ports.tell(trainer, { kind: 'gradient', from: name, generation, step })
    }
  }

  #advance(): void {
    if (!this.#initialised || this.#ended) return
    const least = Math.min(...this.group!.members.map(m => this.#heard.get(m.trainer) ?? -1))
    if (least < this.step || this.#frozen > this.generation) return
    this.#commit(least)
    // It computes for a while, and may be stopped meanwhile.
    const { generation, step } = this
    this.#host.later(5 + 20 * this.#host.random.float(), () => {
      if (this.#ended || this.generation !== generation || this.step !== step || this.#frozen > generation) return
      this.#applied.push(generation)
      this.#moved = this.#host.now()
      this.#host.observe('applied', { trainer: this.name, generation, step })
      this.#say()
      this.#advance()
    })
  }

  /** Steps before `until` have been applied by all. */
  #commit(until: number): void {
    for (; this.#committed < until; this.#committed++) {
      const step = this.#committed
      this.#host.observe('committed', { trainer: this.name, step, applied: this.#applied[step] })
    }
  }
}
