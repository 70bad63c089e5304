import { rendezvousOwner, UnreachableError } from '../../../common/index.ts'
import { forkBefore } from '../../../jobs/coordinator/branches-core.ts'
import { coordinatorStep, createCoordinator } from '../../../jobs/coordinator/core.ts'
import { composeGroup } from '../../../jobs/coordinator/group.ts'
import { isAllocated, slotName, training } from '../../../jobs/coordinator/members.ts'
import type { CoordinatorEffect, CoordinatorEvent, CoordinatorState } from '../../../jobs/coordinator/state.ts'
import { composeVoterChange, nextRegister } from '../../../jobs/coordinator/voter-change.ts'
import type { ReplicaLayout } from '../../../jobs/queue/types.ts'
import {
  branchOf,
  type GroupMember,
  type GroupRecord,
  generationKey,
  includesGroup,
  type Parting,
  parseGenerationKey
} from '../../../jobs/records.ts'
import { heartbeatIntervalMs } from '../../../jobs/worker-process/heartbeats.ts'
import { agreementStep, createAgreementState } from '../../../mesh/agreement/core.ts'
import { type AgreementEffect, type AgreementEvent, type AgreementMessage, majority, type Register } from '../../../mesh/agreement/state.ts'
import type { MembershipMessage } from '../../../mesh/membership/state.ts'
import type { Boot, Host } from '../../../mesh/simulation/index.ts'
import type { JobRecord } from '../../../training/job/records.ts'
import { snapshotOf } from './agreement.ts'
import { BranchPart, type Copy, STANDING_KEY, type StandingMessage } from './branch-part.ts'
import { MemberPart } from './member-part.ts'
import { type Roster, SimulatedTrainer, type Trainer, type TrainerMessage, type TrainerOptions, type TrainerPorts } from './trainer.ts'

/** Makes the size of a job count. Such a job has no branches, and its heartbeats have their real intervals. */
export interface Sizes {
  /** The devices of each node. */
  devices: number
  isGossip: boolean
  createTrainer(name: string, host: Host): Trainer
  savedStep(): number | undefined
  /** Returns the milliseconds that an event takes a coordinator with so many trainers. */
  costOf(event: CoordinatorEvent, trainers: number): number
  /** Blocks a node's event loop. */
  compute(node: string, ms: number): void
}

export interface TrainingProgramOptions extends TrainerOptions {
  sizes?: Sizes
  /** A broken variant that replaces the real code, for a checker to catch. */
  compose?: typeof composeGroup
  /** A broken variant of the coordinator's state machine. */
  step?: typeof coordinatorStep
  /** Splits the model. Each node has one device, so a replica must be allowed to span nodes. */
  replica?: ReplicaLayout
  onSplit?: 'auto' | 'continue'
  /** A broken variant, whose trainer keeps its state when its node gives up a branch. */
  keepsTrainer?: boolean
  /** A broken variant, whose node gives up a branch before it has a copy of the other. */
  discardsFirst?: boolean
  /** Replaces membership and the coordinator by commands. Every node starts a trainer, which holds the part that this function returns. */
  scripted?: { partOf(node: string): number | undefined }
}

/** The intervals between the coordinator's checks and between a trainer's heartbeats, in milliseconds. */
const TICK = 100
const HEARTBEAT_MS = 200
/** The timeout of a request, in milliseconds. */
const ANSWER = 2000
/** How long the copy of a branch takes, in milliseconds. */
const COPY_MS = 800
export const JOB = 'job'
const encode = (value: unknown) => new TextEncoder().encode(JSON.stringify(value))
const decode = (bytes: Uint8Array) => JSON.parse(new TextDecoder().decode(bytes))

interface HeartbeatMessage {
  kind: 'heartbeat'
  member: GroupMember
  generation: number
  step: number
  origin?: number
  ready: boolean
  /** The trainer's fence, if its generation is frozen. */
  fence?: number
  paused?: boolean | undefined
}

/** A coordinator's proposal, with what it knew when it chose the members. */
interface Proposal extends Omit<Extract<CoordinatorEffect, { type: 'propose' }>, 'type' | 'voters'> {
  before: GroupRecord | undefined
  lost: GroupMember[]
  branch?: string
  /** Replaces this node's view of the membership. */
  alive?: string[]
}

type Message =
  | { kind: 'agreement'; message: AgreementMessage }
  | { kind: 'begin'; slot: string; part?: number }
  | { kind: 'roster'; trainer: string; roster: Roster }
  | { kind: 'dismiss'; trainer: string }
  | { kind: 'begun'; slot: string }
  | { kind: 'gone'; trainer: string }
  | { kind: 'peerFailure'; generation: number }
  | { kind: 'pause'; generation: number }
  | { kind: 'group'; group: GroupRecord }
  | { kind: 'trainer'; to: string; message: TrainerMessage }
  | HeartbeatMessage
  | StandingMessage
  | Copy
  | { kind: 'copy request' }

/**
 * A node, by default with one device, in a mesh that trains one job. Membership, consensus, the coordinator's core and the trainers'
 * generation logic are the real code. The checkers observe `generation`, `coordinator` and the events of its trainer.
 */
export function trainingProgram(names: string[], trainers: number | 'all', options: TrainingProgramOptions = {}): Boot {
  const spec = { trainers, strategy: 'allreduce', onSplit: options.onSplit ?? 'wait' }
  const record = { job: JOB, spec, submitter: names[0]!, submitted: 0, voters: names.slice(0, 3) } as unknown as JobRecord
  return host => new TrainingNode(host, names, record, options)
}

class TrainingNode {
  readonly #host: Host
  readonly #names: string[]
  readonly #record: JobRecord
  readonly #options: TrainingProgramOptions
  readonly #members: MemberPart
  readonly #agreement
  readonly #branches: BranchPart
  readonly #proposals = new Map<string, Proposal | 'learn'>()
  /** The group that each of this node's handovers follows, by the id of its proposal. */
  readonly #handovers = new Map<string, GroupRecord>()
  #coordinator: CoordinatorState | undefined
  #view = ''
  /** The node that hosts the coordinator, according to this node's view. */
  #watcher: string
  #group: GroupRecord | undefined
  /** The trainers by their slots. */
  readonly #trainers = new Map<string, Trainer>()
  /** The time that the coordinator's decisions have taken since the last tick. */
  #computedMs = 0
  #sequence = 0
  /** Slots that were asked to start a trainer and have not answered. */
  readonly #asked = new Map<string, number>()

  constructor(host: Host, names: string[], record: JobRecord, options: TrainingProgramOptions) {
    this.#host = host
    this.#names = names
    this.#record = record
    this.#watcher = host.name
    host.observe('coordinator', { on: host.name })
    this.#options = options
    this.#branches = new BranchPart(host)
    const registers = host.entries().filter(([key]) => key !== STANDING_KEY) as [string, Register][]
    this.#agreement = createAgreementState({ self: host.name, registers: registers.map(([key, value]) => [key, { ...value }]) })
    this.#learnStored()
    this.#members = new MemberPart(host, {
      seeds: names.slice(0, 2),
      changed: () => {
        const watcher = rendezvousOwner(JOB, this.#members.alive)!
        if (watcher !== this.#watcher) host.observe('coordinator', { on: watcher })
        this.#watcher = watcher
      }
    })
    if (options.scripted !== undefined) {
      for (const node of names) this.#members.alive.add(node)
      this.#start(slotName({ node: host.name, device: 'cpu0' }), options.scripted.partOf(host.name))
      return
    }
    this.#members.start()
    host.setTimer('tick', TICK)
    host.setTimer('heartbeat', HEARTBEAT_MS)
  }

  /** The only trainer of a node with one device. */
  get #trainer(): Trainer | undefined {
    return this.#trainers.values().next().value
  }

  receive(from: string, received: { kind: string }): void {
    const message = received as Message
    switch (message.kind) {
      case 'agreement':
        return void this.#agree({ type: 'message', from, message: message.message })
      case 'begin':
        return void this.#begin(from, message.slot, message.part)
      case 'roster':
        return void [...this.#trainers.values()].find(({ name }) => name === message.trainer)?.listed?.(message.roster)
      case 'dismiss':
        return void this.#stopTrainer(message.trainer)
      case 'begun':
        this.#asked.delete(message.slot)
        return void this.#step({ type: 'started', slot: message.slot })
      case 'gone':
        return void this.#step({ type: 'gone', trainer: message.trainer })
      case 'peerFailure':
        return void this.#step({ type: 'peerFailure', generation: message.generation })
      case 'group':
        this.#learn(message.group)
        if (includesGroup(this.#branches.lineage, message.group))
          for (const trainer of this.#trainers.values()) trainer.adopt(message.group)
        return
      case 'copy request': {
        const copy: Copy = { kind: 'copy', branch: branchOf(this.#branches.lineage), state: this.#heldState(), group: this.#group }
        return void this.#host.later(COPY_MS, () => this.#tell(from, copy))
      }
      case 'copy':
      case 'standing':
        return void this.#branches.receive(from, message)
      case 'pause':
        return void this.#trainer?.announcePause(message.generation)
      case 'heartbeat':
        if (this.#branches.isOnBranch(from)) this.#onHeartbeat(from, message)
        return
      case 'trainer':
        if (this.#trainer?.name === message.to) this.#trainer.receive?.(message.message)
        return
      default:
        this.#members.receive(from, received as MembershipMessage)
    }
  }

  timer(id: string): void {
    if (id.startsWith('a:')) return void this.#agree({ type: 'timer', id: id.slice(2) })
    if (id.startsWith('trainer:')) return void this.#trainer?.timer?.(id)
    if (id === 'tick') return void this.#tick()
    if (id === 'heartbeat') return void this.#sendHeartbeats()
    this.#members.run({ type: 'timer', id })
  }

  closed(peer: string): void {
    this.#members.run({ type: 'hint', peer })
  }

  snapshot(): unknown {
    return [snapshotOf(this.#agreement), this.#proposals, this.#handovers, this.#group, this.#sequence, this.#trainer?.snapshot?.()]
  }

  /**
   * On `kill`, the trainer's process is killed and its supervisor starts another. On `hand over`, the node gives up its vote. On `propose`,
   * it proposes the next generation as a coordinator would.
   */
  command(name: string, details: Pick<Proposal, 'members' | 'alive'>): void {
    if (name === 'propose') return void this.#propose({ ...details, reason: 'scripted', lost: [] })
    if (name === 'hand over') return void this.#handOver()
    for (const [slot, trainer] of [...this.#trainers]) {
      this.#stopTrainer(trainer.name)
      this.#tell(this.#watcher, { kind: 'gone', trainer: trainer.name })
      this.#host.later(200, () => this.#start(slot, trainer.part))
    }
  }

  #stopTrainer(name: string | undefined): void {
    for (const [slot, trainer] of this.#trainers) {
      if (trainer.name !== name) continue
      trainer.end()
      this.#trainers.delete(slot)
    }
  }

  /** The request may be lost, so the coordinator listens to the trainer again after the timeout. */
  #dismiss({ node, trainer }: Pick<GroupMember, 'node' | 'trainer'>): void {
    this.#tell(node, { kind: 'dismiss', trainer })
    this.#host.later(ANSWER, () => this.#step({ type: 'stayed', trainer }))
  }

  #handOver(): void {
    const latest = this.#group
    if (latest === undefined || !latest.voters.includes(this.#host.name)) return
    const id = `h${++this.#sequence}`
    this.#handovers.set(id, latest)
    const { voters, generation } = latest
    const quorum = majority(voters.length)
    this.#agree({
      type: 'propose',
      id,
      key: generationKey(JOB, generation + 1),
      voters,
      learners: this.#names,
      quorum,
      grace: 300,
      deadline: 3000
    })
  }

  #chooseHandover({ id, ballot, reports }: Extract<AgreementEffect, { type: 'choose' }>): void {
    const staying = [...this.#members.alive].filter(node => node !== this.#host.name)
    let event: AgreementEvent = { type: 'abort', id }
    try {
      const answers = new Map(reports.map(({ peer, report }) => [peer, decode(report)]))
      const change = { job: this.#record, latest: this.#handovers.get(id), staying, reports: answers, forced: false, reason: 'handover' }
      const start = { step: 0, epoch: 0, position: 0 }
      const { replica } = this.#options
      if (staying.length > 0) event = { type: 'chosen', id, ballot, value: encode(composeVoterChange({ ...change, start, replica })) }
    } catch (error) {
      if (!(error instanceof UnreachableError)) throw error
    }
    this.#host.later(1, () => this.#agree(event))
  }

  #tell(to: string, message: Message): void {
    if (to === this.#host.name) this.#host.later(0, () => this.receive(to, message))
    else this.#host.send(to, message)
  }

  #learnStored(): void {
    for (const { decision } of this.#agreement.registers.values()) if (decision !== undefined) this.#learn(decode(decision.value))
  }

  #heldState(): number[] {
    return this.#trainer?.initialised ? this.#trainer.state : (this.#branches.copied?.state ?? [])
  }

  #compareBranches(): void {
    const hasDiverged = ({ generation }: Parting) => (this.#group?.generation ?? 0) >= generation
    const needsCopy = (parting: Parting) => hasDiverged(parting) && !this.#options.discardsFirst
    const parting = this.#branches.tick(this.#members.alive, this.#heldState().length, needsCopy)
    if (parting === undefined) return
    this.#endCoordinator()
    if (hasDiverged(parting)) {
      if (!this.#options.keepsTrainer) this.#stopTrainer(this.#trainer?.name)
      this.#group = undefined
    }
    this.#learnStored()
    if (this.#branches.copied?.group !== undefined) this.#learn(this.#branches.copied.group)
  }

  #branchIfNeeded(coordinator: CoordinatorState, members: GroupMember[]): void {
    const { generation, voters } = nextRegister(this.#record, coordinator.group, this.#branches.lineage)
    const copiedStep = this.#branches.copied?.state.length
    const fork = forkBefore(coordinator, { self: this.#host.name, voters, needed: majority(voters.length), members, copiedStep })
    if (fork !== undefined) this.#branches.open({ ...fork, generation })
  }

  #tick(): void {
    this.#host.setTimer('tick', TICK)
    const { sizes } = this.#options
    if (sizes === undefined) this.#compareBranches()
    else if (this.#computedMs > 0) sizes.compute(this.#host.name, this.#computedMs)
    this.#computedMs = 0
    if (this.#watcher !== this.#host.name) {
      if (this.#coordinator !== undefined) this.#endCoordinator()
      return
    }
    if (this.#coordinator === undefined) {
      this.#coordinator = createCoordinator(this.#record, !sizes?.isGossip, false, { now: this.#host.now(), random: this.#host.random })
      this.#coordinator.group = this.#group
      this.#coordinator.replica = this.#options.replica
      this.#view = ''
      this.#read()
    }
    this.#plan(this.#coordinator)
  }

  /** Allocates the device of every live node to the job. Like the queue, it leaves out those on which a trainer could not be started. */
  #plan({ refused, trainers }: CoordinatorState): void {
    const alive = [...this.#members.alive].sort()
    const running = new Set([...trainers.values()].map(({ member }) => member.node))
    const runsTrainer = (node: string) => running.has(node)
    const usable = alive.filter(node => node === this.#host.name || !refused.has(slotName({ node, device: 'cpu0' })) || runsTrainer(node))
    // A split model gets whole replicas, and keeps the devices that it holds.
    const extra = usable.length % (this.#options.replica?.parts ?? 1)
    const leftOut = usable.toSorted((a, b) => Number(runsTrainer(a)) - Number(runsTrainer(b))).slice(0, extra)
    const given = usable.filter(node => !leftOut.includes(node))
    const view = `${alive}/${given}`
    if (view === this.#view) return void this.#step({ type: 'tick' })
    this.#view = view
    const { sizes } = this.#options
    const slots = given.flatMap(node => Array.from({ length: sizes?.devices ?? 1 }, (_, i) => ({ node, device: `cpu${i}`, free: true })))
    const gone = sizes && this.#group?.voters.filter(node => !this.#members.alive.has(node))
    this.#step({ type: 'view', alive, gone, share: { slots, fit: [] } })
  }

  /** A coordinator that moves to another node abandons its proposals and requests. */
  #endCoordinator(): void {
    this.#coordinator = undefined
    this.#asked.clear()
    const ids = [...this.#proposals.keys()]
    this.#proposals.clear()
    for (const id of ids) this.#agree({ type: 'abort', id })
  }

  #step(event: CoordinatorEvent): void {
    const coordinator = this.#coordinator
    if (coordinator === undefined) return
    const { step = coordinatorStep, sizes } = this.#options
    this.#computedMs += sizes?.costOf(event, coordinator.trainers.size) ?? 0
    for (const effect of step(coordinator, event, { now: this.#host.now(), random: this.#host.random })) {
      if (effect.type === 'start') {
        const { slot } = effect
        this.#asked.set(slot, ++this.#sequence)
        const number = this.#sequence
        this.#host.later(ANSWER, () => {
          if (this.#asked.get(slot) !== number) return
          this.#asked.delete(slot)
          this.#step({ type: 'refused', slot, reason: 'no answer', ineligible: false })
        })
        this.#tell(effect.node, { kind: 'begin', slot, ...(effect.part !== undefined && { part: effect.part }) })
      } else if (effect.type === 'dismiss' && coordinator.replica !== undefined) this.#dismiss(effect)
      else if (effect.type === 'members') this.#host.observe('members', { members: effect.members.map(m => m.trainer) })
      else if (effect.type === 'requeue') {
        const members = [...coordinator.trainers.values()].map(e => e.member)
        const slots = [...members.map(member => member.slot), ...coordinator.starting.keys()]
        for (const member of members) this.#dismiss(member)
        this.#host.later(0, () => this.#step({ type: 'requeued', slots }))
      } else if (effect.type === 'propose') {
        const lost = coordinator.group?.members.filter(m => !coordinator.trainers.has(m.trainer)) ?? []
        this.#branchIfNeeded(coordinator, effect.members)
        this.#propose({ ...effect, lost })
      }
    }
  }

  #propose(proposal: Omit<Proposal, 'before' | 'generation'>): void {
    const id = `p${++this.#sequence}`
    const before = this.#coordinator === undefined ? this.#group : this.#coordinator.group
    const { voters, generation, branch } = nextRegister(this.#record, before, this.#branches.lineage)
    this.#proposals.set(id, { ...proposal, generation, before, branch })
    const key = generationKey(JOB, generation, branch)
    this.#agree({ type: 'propose', id, key, voters, learners: this.#names, quorum: majority(voters.length), grace: 300, deadline: 3000 })
  }

  #begin(from: string, slot: string, part: number | undefined): void {
    this.#tell(from, { kind: 'begun', slot })
    this.#start(slot, part)
  }

  #start(slot: string, part: number | undefined): void {
    if (this.#trainers.has(slot)) return
    const name = `${this.#host.name}.${this.#host.bootCount}.${++this.#sequence}`
    const ports: TrainerPorts = {
      tell: (to, message) => {
        const node = this.#trainer?.generations.latest?.members.find(m => m.trainer === to)?.node
        if (node !== undefined) this.#tell(node, { kind: 'trainer', to, message })
      },
      reportPeerFailure: generation => this.#tell(this.#watcher, { kind: 'peerFailure', generation })
    }
    const trainer =
      this.#options.sizes?.createTrainer(name, this.#host) ?? new SimulatedTrainer(name, this.#host, this.#options, ports, part)
    this.#host.later(50 + 250 * this.#host.random.float(), () => trainer.begin())
    this.#trainers.set(slot, trainer)
  }

  #sendHeartbeats(): void {
    const { sizes } = this.#options
    const waits = ({ ready, generations, isGossiping }: Trainer) => ready && !isGossiping && (generations.frozen || !generations.current)
    const intervalMs = sizes && heartbeatIntervalMs([...this.#trainers.values()].some(waits), sizes.devices * this.#members.alive.size)
    this.#host.setTimer('heartbeat', intervalMs ?? HEARTBEAT_MS)
    for (const [slot, trainer] of this.#trainers) this.#sendHeartbeat(slot, trainer)
  }

  #sendHeartbeat(slot: string, trainer: Trainer): void {
    const node = this.#host.name
    const { part } = trainer
    const origin = trainer.initialised ? trainer.origin : undefined
    const member = {
      trainer: trainer.name,
      node,
      slot,
      endpoints: [],
      ...(part !== undefined && { part })
    }
    const { latest, frozen, fence } = trainer.generations
    const generation = trainer.isGossiping ? 1 : (latest?.generation ?? 0)
    const state = { generation, step: trainer.progress.step, ready: trainer.ready, paused: trainer.paused }
    trainer.announcePause(undefined)
    this.#tell(this.#watcher, { kind: 'heartbeat', member, ...state, ...(origin && { origin }), ...(frozen && { fence }) })
  }

  #onHeartbeat(from: string, { member, generation, step, origin, ready, fence, paused }: HeartbeatMessage): void {
    const coordinator = this.#coordinator
    if (coordinator === undefined) return
    this.#step({
      type: 'heartbeat',
      member,
      generation,
      progress: { step, epoch: 0, position: 0 },
      origin,
      ready,
      paused,
      ...(fence && { fence })
    })
    if (!coordinator.synchronous) {
      const { initial } = coordinator
      if (initial === undefined || !ready || generation > 0) return
      const roster = { initial, training: initial.includes(member.trainer) ? initial : training(coordinator).map(m => m.trainer) }
      if (roster.training.length > 0) this.#tell(from, { kind: 'roster', trainer: member.trainer, roster })
      return
    }
    if (coordinator.pausing === coordinator.group?.generation) this.#tell(from, { kind: 'pause', generation: coordinator.pausing })
    if (!isAllocated(coordinator, member.slot)) this.#plan(coordinator)
    if (generation > (coordinator.group?.generation ?? 0)) this.#read()
    else if (coordinator.group !== undefined && coordinator.group.generation > generation)
      this.#tell(from, { kind: 'group', group: coordinator.group })
  }

  /** Asks whether there is a generation after the one known here. */
  #read(): void {
    if ([...this.#proposals.values()].includes('learn')) return
    const id = `l${++this.#sequence}`
    this.#proposals.set(id, 'learn')
    const { generation, voters, branch } = nextRegister(this.#record, this.#group, this.#branches.lineage)
    this.#agree({ type: 'learn', id, key: generationKey(JOB, generation, branch), voters, wait: false, deadline: 2000 })
  }

  #learn(group: GroupRecord): void {
    if (group.generation <= (this.#group?.generation ?? 0) || !includesGroup(this.#branches.lineage, group)) return
    this.#group = group
    const { generation, voters, members, resume } = group
    // The hash of a simulated state is the state itself.
    const start = JSON.parse(`[${resume.hash}]`)
    this.#host.observe('generation', { generation, voters, members: members.map(m => m.trainer), start, step: resume.step })
    this.#step({ type: 'learned', group })
    for (const trainer of this.#trainers.values()) trainer.adopt(group)
  }

  #agree(event: AgreementEvent): void {
    const host = this.#host
    for (const effect of agreementStep(this.#agreement, event, { now: host.now(), random: host.random })) {
      switch (effect.type) {
        case 'send':
          host.send(effect.to, { kind: 'agreement', message: effect.message } as Message)
          break
        case 'setTimer':
          host.setTimer(`a:${effect.id}`, effect.delay)
          break
        case 'cancelTimer':
          host.cancelTimer(`a:${effect.id}`)
          break
        case 'persist':
          host.write(
            effect.key,
            effect.value,
            () => this.#agree({ type: 'persisted', id: effect.id }),
            () => this.#agree({ type: 'unpersisted', id: effect.id })
          )
          break
        case 'report': {
          const key = parseGenerationKey(effect.key)!
          const trainers = [...this.#trainers.values()]
          const freeze = () => encode({ trainers: trainers.map(trainer => trainer.freeze(key.generation)) })
          const report = includesGroup(this.#branches.lineage, key) ? freeze() : undefined
          const delay = Math.max(1, ...trainers.map(({ reportsAt }) => (reportsAt === undefined ? 0 : reportsAt - host.now())))
          host.later(delay, () => this.#agree({ type: 'reported', id: effect.id, report }))
          break
        }
        case 'choose': {
          if (this.#handovers.has(effect.id)) this.#chooseHandover(effect)
          const proposal = this.#proposals.get(effect.id)
          if (proposal === undefined || proposal === 'learn') break
          const { compose = composeGroup } = this.#options
          const saved = this.#branches.copied?.state
          let group: GroupRecord
          try {
            group = compose({
              job: this.#record,
              generation: proposal.generation,
              members: proposal.members,
              branch: proposal.branch,
              alive: proposal.alive ?? [...this.#members.alive].filter(node => this.#branches.isOnBranch(node)),
              reports: effect.reports.map(r => decode(r.report)),
              forced: false,
              reason: proposal.reason,
              start: {
                step: saved?.length ?? this.#options.sizes?.savedStep() ?? 0,
                epoch: 0,
                position: 0,
                ...(saved && { checkpoint: JSON.stringify(saved) })
              },
              before: proposal.before,
              lost: proposal.lost,
              spare: proposal.spare,
              replica: this.#options.replica
            })
          } catch (error) {
            if (!(error instanceof UnreachableError)) throw error
            const { id } = effect
            host.later(1, () => {
              if (!this.#proposals.delete(id)) return
              this.#agree({ type: 'abort', id })
              this.#step({ type: 'undecided', missing: [], message: error.message })
            })
            break
          }
          host.later(1, () => this.#agree({ type: 'chosen', id: effect.id, ballot: effect.ballot, value: encode(group) }))
          break
        }
        case 'decided':
          this.#learn(decode(effect.decision.value))
          break
        case 'done': {
          const proposal = this.#proposals.get(effect.id)
          this.#proposals.delete(effect.id)
          if (effect.decision === undefined || proposal === undefined) break
          const group = decode(effect.decision.value) as GroupRecord
          this.#learn(group)
          if (proposal === 'learn') this.#read()
          else this.#step({ type: 'decided', group })
          break
        }
        case 'failed': {
          if (this.#handovers.has(effect.id)) break
          const proposal = this.#proposals.get(effect.id)
          this.#proposals.delete(effect.id)
          if (proposal !== 'learn') this.#step({ type: 'undecided', missing: effect.missing, message: effect.reason })
          break
        }
      }
    }
  }
}
