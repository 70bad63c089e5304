import type { Rng } from '../../../common/index.ts'
import type { Boot, Host, Observation, Program } from '../../../mesh/simulation/index.ts'

export type Input = { node: string; stallsAfter?: number } & (
  | { type: 'message'; from: string; message: { kind: string } }
  | { type: 'command'; name: string; details: unknown }
  | { type: 'timer'; id: string }
  /** Starts the node, after a crash if it is running. */
  | { type: 'start' }
  /** Ends a stall. */
  | { type: 'resume' }
)

export interface Output {
  sent: Extract<Input, { type: 'message' }>[]
  observed: Observation[]
  /** The number of disk writes and deferred tasks that have finished. */
  tasks: number
  /** The timers that are set afterwards. */
  timers: string[]
  isStalled: boolean
}

/**
 * Runs a program of the simulation without time or chance. Its disk writes and deferred tasks finish within the input that has caused them,
 * unless that input has `stallsAfter`. Only so many finish then, and the others wait for `resume` while the node handles further inputs.
 */
export class SearchedNode {
  readonly #name: string
  readonly #boot: Boot
  readonly #disk = new Map<string, unknown>()
  readonly #timers = new Set<string>()
  #tasks: (() => void)[] = []
  #program: Program | undefined
  #bootCount = 0
  #sent: Output['sent'] = []
  #observed: Observation[] = []

  constructor(name: string, boot: Boot) {
    this.#name = name
    this.#boot = boot
  }

  apply(input: Input): Output {
    const wasStalled = this.#tasks.length > 0 && input.type !== 'resume' && input.type !== 'start'
    const limit = wasStalled ? 0 : (input.stallsAfter ?? Number.POSITIVE_INFINITY)
    this.#sent = []
    this.#observed = []
    if (input.type === 'message') this.#program!.receive(input.from, input.message)
    else if (input.type === 'command') this.#program!.command!(input.name, input.details)
    else if (input.type === 'timer' && this.#timers.delete(input.id)) this.#program!.timer(input.id)
    else if (input.type === 'start') this.#start()
    let tasks = 0
    for (; tasks < limit && this.#tasks.length > 0; tasks++) this.#tasks.shift()!()
    return { sent: this.#sent, observed: this.#observed, tasks, timers: [...this.#timers].sort(), isStalled: this.#tasks.length > 0 }
  }

  snapshot(): unknown {
    // A pending task is a closure, so a stalled node is known only by its history.
    const program = this.#tasks.length > 0 ? undefined : this.#program!.snapshot?.()
    return program === undefined ? undefined : [program, this.#disk, this.#timers, this.#bootCount]
  }

  #start(): void {
    if (this.#bootCount++ > 0) this.#observed.push({ time: 0, node: '', kind: 'crash', details: { node: this.#name } })
    this.#tasks = []
    this.#timers.clear()
    this.#program = this.#boot(this.#host())
  }

  #host(): Host {
    const [node, bootCount] = [this.#name, this.#bootCount]
    // A ballot's nonce must differ from those of the node's earlier runs.
    const random: Rng = { uint32: () => bootCount, float: () => 0, int: () => 0, normal: () => 0, fork: () => random }
    return {
      name: node,
      bootCount,
      random,
      now: () => 0,
      send: (to, message) => void this.#sent.push({ type: 'message', node: to, from: node, message }),
      setTimer: id => void this.#timers.add(id),
      cancelTimer: id => void this.#timers.delete(id),
      later: (_, run) => void this.#tasks.push(run),
      write: (key, value, done) => {
        this.#tasks.push(() => {
          this.#disk.set(key, value)
          done()
        })
      },
      entries: () => [...this.#disk],
      // A program may report an array that it changes later in the same input.
      observe: (kind, details) => {
        const copies = Object.entries(details).map(([name, value]) => [name, Array.isArray(value) ? [...value] : value])
        this.#observed.push({ time: 0, node, kind, details: Object.fromEntries(copies) })
      }
    }
  }
}
