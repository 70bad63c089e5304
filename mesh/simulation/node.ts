import type { Rng } from '../../common/index.ts'
import type { Disk } from './disk.ts'

/** The interface through which the program on a simulated node uses the simulator. */
export interface Host {
  readonly name: string
  /** The number of this run of the node. It starts at 1 and increases with each restart. */
  readonly bootCount: number
  readonly random: Rng
  /** Returns this node's clock in ms. It may run faster or slower than the simulated time. */
  now(): number
  send(to: string, message: { kind: string }): void
  /** Calls `timer(id)` of the program once; setting an id again replaces it. */
  setTimer(id: string, delay: number): void
  cancelTimer(id: string): void
  /** Calls `run` after `delay`, unless the node has crashed by then. */
  later(delay: number, run: () => void): void
  /** Writes to the disk. The value is durable when `done` runs. If the disk is full, `failed` runs instead. */
  write(key: string, value: unknown, done: () => void, failed?: () => void): void
  entries(): [string, unknown][]
  /** Reports an event to the checkers and adds it to the trace. */
  observe(kind: string, details: Record<string, unknown>): void
}

/** One run of the software on a simulated node. */
export interface Program {
  receive(from: string, message: { kind: string }): void
  timer(id: string): void
  /** The connection to a peer closed, because its process ended. */
  closed?(peer: string): void
  /** Handles a command from the scenario. */
  command?(name: string, details: any): void
  /** Returns what its future depends on while no write or deferred task is pending. An exhaustive search tells states apart by it. */
  snapshot?(): unknown
}

/** Creates the program when a node starts or restarts. */
export type Boot = (host: Host) => Program

/** A simulated machine, which is running, frozen or down. */
export class SimulatedNode {
  readonly name: string
  readonly disk: Disk
  readonly boot: Boot
  bootCount = 0
  program: Program | undefined
  /** The timers of this run by id. The number identifies the latest timer, so that a replaced one does not fire. */
  readonly timers = new Map<string, number>()
  /** The speed of the node's clock relative to the simulated time. */
  rate = 1
  offset = 0
  /** The number of freezes and stalls in effect. The node only runs while this is 0. */
  frozen = 0
  /** The timers and inputs that became due while the node was frozen. */
  backlogTimers: (() => void)[] = []
  backlogInputs: (() => void)[] = []

  constructor(name: string, disk: Disk, boot: Boot) {
    this.name = name
    this.disk = disk
    this.boot = boot
  }

  get up(): boolean {
    return this.program !== undefined
  }

  clock(world: number): number {
    return this.offset + world * this.rate
  }
}
