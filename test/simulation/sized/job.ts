import { rendezvousOwner } from '../../../common/index.ts'
import { type Observation, World } from '../../../mesh/simulation/index.ts'
import { subtreesOf } from '../../../training/trainer/loops/final-tree-core.ts'
import { JOB, type TrainingProgramOptions, trainingProgram } from '../programs/training.ts'
import { COSTS, Machines } from './machines.ts'
import { nodeOf, SizedTrainer } from './trainer.ts'

const DEVICES = 4
const JOINING_NODES = 8
const MAX_PHASE_MS = 900_000

export interface SizedJobOptions extends Pick<TrainingProgramOptions, 'step'> {
  strategy: 'allreduce' | 'gossip'
  /** See {@link Machines.hasTrees}. @default true */
  hasTrees?: boolean
}

/** A job on nodes of four trainers. Each phase returns the simulated milliseconds until all trainers of the running nodes train. */
export class SizedJob {
  /** The trainers that were left out of the job although they were running. */
  readonly dropped = new Set<string>()
  /** The groups of a synchronous job so far. */
  generations = 0
  readonly #world: World
  readonly #machines: Machines
  readonly #names: string[]
  readonly #isGossip: boolean
  readonly #killed = new Set<string>()
  readonly #training = new Set<string>()
  #members: string[] = []
  readonly #up = new Set<string>()
  /** When each node has last learned of a death. */
  readonly #deaths = new Map<string, number>()

  constructor(nodes: number, { strategy, hasTrees = true, step }: SizedJobOptions) {
    this.#names = Array.from({ length: nodes + JOINING_NODES }, (_, i) => `n${i}`)
    this.#world = new World({ seed: `${strategy}/${nodes}`, keepTrace: 0, maxEvents: 1e9 })
    this.#machines = new Machines(this.#world, hasTrees)
    this.#isGossip = strategy === 'gossip'
    this.#world.observers.push({ observe: observation => this.#observe(observation) })
    const boot = trainingProgram(this.#names, 'all', {
      step,
      sizes: {
        devices: DEVICES,
        isGossip: this.#isGossip,
        createTrainer: (name, host) => new SizedTrainer(name, host, this.#machines),
        savedStep: () => this.#machines.saved?.step,
        costOf: ({ type }, trainers) => (type === 'heartbeat' ? COSTS.heartbeatMs : trainers * COSTS.decisionMsPerTrainer),
        compute: (node, ms) => this.#world.stall(node, ms)
      }
    })
    for (const name of this.#names) this.#world.add(name, boot)
  }

  /** Starts more nodes at once. */
  add(count = JOINING_NODES): number {
    for (const name of this.#names.filter(name => this.#world.node(name).bootCount === 0).slice(0, count)) {
      this.#up.add(name)
      this.#world.start(name)
    }
    return this.#untilAllTrain()
  }

  /** Cuts the power of the coordinator's node and its neighbours. `regroup` counts from when the next coordinator knows of them all. */
  loseRack(): { detection: number; regroup: number } {
    const began = this.#world.now
    const size = Math.min(8, this.#up.size >> 2)
    const first = Math.floor(this.#names.indexOf(this.#coordinator) / size) * size
    for (const name of this.#names.slice(first, first + size)) {
      this.#up.delete(name)
      this.#world.crash(name, false)
    }
    this.#untilAllTrain()
    const detectedAt = this.#deaths.get(this.#coordinator)!
    return { detection: detectedAt - began, regroup: this.#world.now - detectedAt }
  }

  /** Kills all trainers. Their successors return to a checkpoint that three nodes hold. */
  resume(): number {
    this.#machines.save(1, [...this.#up].slice(0, 3))
    for (const name of this.#up) this.#world.command(name, 'kill', {})
    return this.#untilAllTrain()
  }

  /** Returns the time until one trainer has written the model. Under gossip, that is the mean of all replicas. */
  end(): number {
    const collect = (collector: string, others: string[]): void => {
      const subtrees = this.#machines.hasTrees ? subtreesOf(others) : others.map(head => ({ head, rest: [] }))
      for (const { head, rest } of subtrees) collect(head, rest)
      const next = (): void => {
        const head = subtrees.shift()?.head
        if (head === undefined) return void this.#machines.signal(`mean on ${collector}`)
        const flow = { from: [nodeOf(head)], to: nodeOf(collector), bytes: COSTS.parameterBytes, done: next }
        this.#machines.when(`mean on ${head}`, 1, () => this.#machines.transfer(flow))
      }
      this.#world.after(COSTS.parameterBytes / COSTS.memoryRate, next)
    }
    const [first, ...others] = this.#members
    collect(first, this.#isGossip ? others : [])
    return this.#until(() => this.#machines.has(`mean on ${first}`)) + COSTS.parameterBytes / COSTS.diskRate
  }

  #observe({ kind, node, time, details }: Observation): void {
    const { trainer, ranks = this.#size, members, generation } = details as Record<string, any>
    if (kind === 'killed') this.#killed.add(trainer)
    if (kind === 'training' && ranks === this.#size) this.#training.add(trainer)
    if (kind === 'member' && details['change'] === 'dead') this.#deaths.set(node, time)
    if (kind !== 'members' && !(kind === 'generation' && generation > this.generations)) return
    this.generations = generation ?? 0
    const kept = new Set(members)
    for (const member of this.#members)
      if (!kept.has(member) && this.#up.has(nodeOf(member)) && !this.#killed.has(member)) this.dropped.add(member)
    this.#members = members
  }

  get #coordinator(): string {
    return rendezvousOwner(JOB, this.#up)!
  }

  get #size(): number {
    return DEVICES * this.#up.size
  }

  #untilAllTrain(): number {
    this.#training.clear()
    return this.#until(() => this.#training.size === this.#size && this.#members.length === this.#size)
  }

  #until(condition: () => boolean): number {
    const began = this.#world.now
    while (!condition()) {
      if (this.#world.now - began > MAX_PHASE_MS) throw new Error(`only ${this.#training.size} of ${this.#size} trainers train`)
      this.#world.run(this.#world.now + 100)
    }
    return this.#world.now - began
  }
}
