// What the trainers of a large job do outside the protocols: transfers, sums and files, which take time by their size.
import { ASK_INTERVAL_MS, ReaderTree } from '../../../jobs/store/tree-core.ts'
import type { World } from '../../../mesh/simulation/index.ts'

/** These are assumptions, not measurements. Rates are in bytes per millisecond. */
export const COSTS = {
  stateBytes: 12e9,
  parameterBytes: 4e9,
  /** 25 Gbit/s in each direction. */
  linkRate: 3.125e6,
  /** A copy between a GPU and its host, or a hash. */
  memoryRate: 10e6,
  diskRate: 2e6,
  /** A trainer takes up to twice as long to start. */
  loadMs: 6000,
  stepMs: 1000,
  /** What the coordinator's node computes for a heartbeat's call, and for each trainer in any other event. */
  heartbeatMs: 0.15,
  decisionMsPerTrainer: 0.002
}

const TICK_MS = 100

interface Flow {
  from: string[]
  to: string
  bytes: number
  moved: number
  /** The sender's own download, which this one cannot overtake. */
  follows?: Flow | undefined
  signal?: AbortSignal | undefined
  done(): void
}

export class Machines {
  /** Without trees, everything comes from its holders or goes to one collector, as in release 0.6.0. */
  readonly hasTrees: boolean
  /** The job's checkpoint. */
  saved: { step: number; holders: string[]; tree: ReaderTree } | undefined
  readonly #world: World
  readonly #flows = new Set<Flow>()
  readonly #downloads = new Map<string, Flow>()
  readonly #signals = new Map<string, { count: number; waiting: { count: number; run(): void }[] }>()

  constructor(world: World, hasTrees: boolean) {
    this.#world = world
    this.hasTrees = hasTrees
    this.#tick()
  }

  /** Counts an event, such as a rank's contribution to a sum. */
  signal(name: string): void {
    const signal = this.#signalNamed(name)
    if (++signal.count === signal.waiting[0]?.count) for (const { run } of signal.waiting.splice(0)) run()
  }

  has(name: string): boolean {
    return this.#signalNamed(name).count > 0
  }

  /** Calls `run` once an event has happened `count` times. All who wait for it must give the same count. */
  when(name: string, count: number, run: () => void): void {
    const signal = this.#signalNamed(name)
    if (signal.count >= count) run()
    else signal.waiting.push({ count, run })
  }

  transfer(flow: Omit<Flow, 'moved'>): void {
    this.#flows.add({ ...flow, moved: 0 })
  }

  /** Brings the checkpoint to a node, from the sources that the real tracker names. */
  fetchCheckpoint(node: string, done: () => void): void {
    const { holders, tree } = this.saved!
    if (holders.includes(node)) return void done()
    this.when(`checkpoint on ${node}`, 1, done)
    if (this.#downloads.has(node)) return
    const finish = () => {
      tree.finish(node)
      this.signal(`checkpoint on ${node}`)
    }
    const flow: Flow = { from: holders, to: node, bytes: COSTS.stateBytes, moved: 0, done: finish }
    this.#downloads.set(node, flow)
    this.#flows.add(flow)
    const ask = () => {
      if (!this.#flows.has(flow)) return
      const source = tree.sourceFor(node, new Set(this.#downloads.keys()), this.#world.now)
      flow.from = source === undefined ? holders : [source]
      flow.follows = this.#downloads.get(source ?? '')
      this.#world.after(ASK_INTERVAL_MS, ask)
    }
    if (this.hasTrees) ask()
  }

  save(step: number, holders: string[]): void {
    this.saved = { step, holders, tree: new ReaderTree(holders.length) }
  }

  #signalNamed(name: string) {
    if (!this.#signals.has(name)) this.#signals.set(name, { count: 0, waiting: [] })
    return this.#signals.get(name)!
  }

  /** Each node's link is divided equally among its transfers in each direction. */
  #tick(): void {
    this.#world.after(TICK_MS, () => this.#tick())
    for (const flow of this.#flows) if (flow.signal?.aborted || !this.#world.node(flow.to).up) this.#flows.delete(flow)
    const flows = [...this.#flows]
    const sending = Map.groupBy(
      flows.flatMap(flow => flow.from),
      String
    )
    const receiving = Map.groupBy(flows, flow => flow.to)
    for (const flow of flows) {
      const offered = flow.from.reduce((sum, node) => sum + Number(this.#world.node(node).up) / sending.get(node)!.length, 0)
      const share = Math.min(offered, 1 / receiving.get(flow.to)!.length)
      const available = Math.max(flow.moved, flow.follows?.moved ?? flow.bytes)
      flow.moved = Math.min(available, flow.moved + share * COSTS.linkRate * TICK_MS)
      if (flow.moved < flow.bytes) continue
      this.#flows.delete(flow)
      flow.done()
    }
  }
}
