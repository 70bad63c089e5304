import { type Clock, type Env, GradmeshError, type Logger, NoQuorumError, type Rng } from '../../../common/index.ts'
import type { Agreement } from '../../../mesh/index.ts'
import type { JobRecord } from '../../training/job/records.ts'
import type { Complaint, CoordinatorStatus, CoordinatorUsage, HeartbeatReply } from '../actors.ts'
import {
  type GroupMember,
  type GroupRecord,
  generationKey,
  groupRecord,
  type Heartbeat,
  type Progress,
  type Start,
  samplesOf,
  voterReport
} from '../records.ts'
import type { JobEvent as PublicEvent } from '../types.ts'
import { coordinatorStep, createCoordinator } from './core.ts'
import { probeTargets } from './eviction.ts'
import { composeGroup, quorumOf, votersOf } from './group.ts'
import { awaitsState } from './heartbeats.ts'
import { holders, training } from './members.ts'
import { JobMetrics } from './metrics.ts'
import { Roster } from './roster.ts'
import type { CoordinatorEffect, CoordinatorEvent, CoordinatorState, Share } from './state.ts'
import { catchUp, hasStarted, nextRegister } from './voter-change.ts'

const TICK_INTERVAL_MS = 100
/** A job this young cannot have trainers that a new coordinator has not heard from. */
const FRESH_JOB_MS = 3000
/** A proposal that has found no quorum by then is abandoned and retried later. */
const PROPOSAL_TIMEOUT_MS = 3000
/** In each time slice, trainers may take this long to start before their device time counts. */
const FREE_STARTUP_MS = 60_000

/** What the coordinator needs from the node that hosts it. */
export interface CoordinatorPorts {
  /** This node. */
  self: string
  clock: Clock
  random: Rng
  logger: Logger
  agreement: Pick<Agreement, 'propose' | 'learn' | 'decided'>
  alive(): string[]
  /** Live nodes that are not about to stop. */
  staying(): string[]
  /** Names a node for messages. */
  hostName(peer: string): string
  /** The nodes that have announced that they left the mesh. They do not vote. */
  left(): string[]
  /** Whether another node has coordinated the job before, so that trainers may be running. */
  inherited: boolean
  /** The job's current allocation. */
  share(): Share
  /** The latest group record this node knows. */
  group(job: string): GroupRecord | undefined
  start(request: { node: string; slot: string; device: string }): Promise<void>
  /** @param request.leaves - whether the job continues without the trainer, which then first hands over what only it holds */
  dismiss(request: { node: string; slot: string; leaves: boolean }): Promise<void>
  /** Stops all trainers, after a checkpoint if they have a state. */
  requeue(trainers: GroupMember[], initialised: boolean): Promise<void>
  /** Notifies this node, and its trainers in the group, of a decided generation. */
  decided(group: GroupRecord): void
  emit(event: PublicEvent): void
  fail(message: string): void
  /** Returns where the run starts if no trainer holds its state. @throws while that is not known */
  resumePoint(): Promise<Start>
}

/** Coordinates one job: it feeds heartbeats and membership changes to the state machine in coordinator-core.ts and executes its effects. */
export class JobCoordinator {
  readonly #state: CoordinatorState
  readonly #ports: CoordinatorPorts
  readonly #ended = new AbortController()
  readonly #metrics = new JobMetrics()
  readonly #roster = new Roster()
  #cancelTick: (() => void) | undefined
  /** Nodes that are about to stop, and must not become voters. */
  readonly #leaving = new Set<string>()
  #paused = false
  #reading = false
  #readAgain = false
  /** The live nodes when the register was last read. */
  #readAmong = ''
  #founders: { of: string[]; start?: Start } | undefined
  /** Why the last attempt to start the job failed. */
  #waits = ''
  #encoded: { of: GroupRecord; group: Uint8Array } | undefined
  #view = ''
  #counted = 0
  /** How long the trainers of this time slice have been starting, in milliseconds. */
  #starting = 0
  /** The job's progress when it last released its devices. */
  #stopped: Progress = { step: 0, epoch: 0, position: 0 }
  #countedAt: number

  constructor(record: JobRecord, synchronous: boolean, ports: CoordinatorPorts) {
    this.#ports = ports
    this.#countedAt = ports.clock.now()
    // This only speeds up the start. A wrong clock does no harm, because each node grants a slot only once.
    const fresh = !ports.inherited && Math.abs(Date.now() - record.submitted) < FRESH_JOB_MS
    this.#state = createCoordinator(record, synchronous, fresh, this.#env())
    const known = ports.group(record.job)
    this.#state.group = known !== undefined && hasStarted(known) ? known : undefined
  }

  /** Reads the generations that were decided before this coordinator existed, then starts coordinating. */
  async begin(): Promise<void> {
    this.#readAmong = this.#ports.alive().join()
    if (this.#state.synchronous) await this.#readRegister()
    this.#tick()
  }

  end(): void {
    this.#ended.abort()
    this.#cancelTick?.()
  }

  enrol(request: Heartbeat): HeartbeatReply {
    this.#leaving.delete(request.member.node)
    this.#step({ type: 'enrolled', ...request })
    const s = this.#state
    this.#metrics.record(request, s.trainers)
    const probe = probeTargets(s, request.member.slot)
    if (probe !== undefined) return { probe }
    // A trainer in a later generation knows of a decision that this node has missed.
    if (s.synchronous && request.generation > (s.group?.generation ?? 0)) void this.#readRegister()
    if (s.synchronous) {
      if (s.group === undefined || s.group.generation <= request.generation) return {}
      if (this.#encoded?.of !== s.group) this.#encoded = { of: s.group, group: groupRecord.encode(s.group) }
      return { group: this.#encoded.group }
    }
    // A trainer that is not ready gets no list. It might act on the reply later, when the initial trainers are long gone.
    if (s.initial === undefined || !request.ready) return {}
    if (this.#founders?.of !== s.initial) {
      this.#begin(s.initial)
      return {}
    }
    if (this.#founders.start === undefined) return {}
    const live = [...s.trainers.values()]
    // A trainer that is still opening its data cannot receive messages, and the samples assigned to it would wait.
    const members = live.filter(e => e.ready).map(e => e.member)
    return {
      ...this.#roster.tell(s.initial, this.#founders.start, members, request.version),
      step: Math.max(0, ...live.map(e => e.progress.step))
    }
  }

  /** Determines where the initial trainers start, before they are told to. */
  #begin(founders: string[]): void {
    const begun: { of: string[]; start?: Start } = { of: founders }
    this.#founders = begun
    this.#ports.resumePoint().then(
      start => {
        begun.start = start
      },
      ({ message }: Error) => {
        if (message !== this.#waits)
          this.#ports.emit({ type: 'log', level: 'warn', message: `does not begin yet: ${message}`, node: this.#ports.self })
        this.#waits = message
        if (this.#founders === begun) this.#founders = undefined
      }
    )
  }

  /** Returns the node that runs a trainer, if the trainer has sent a heartbeat. */
  nodeOf(trainer: string): string | undefined {
    return this.#state.trainers.get(trainer)?.member.node
  }

  gone(trainer: string, reason?: string, leaves = false): void {
    const node = this.nodeOf(trainer)
    if (leaves && node !== undefined) this.#leaving.add(node)
    this.#step({ type: 'gone', trainer, reason })
  }

  complain(complaint: Complaint): void {
    this.#step({ type: 'complained', ...complaint })
  }

  status(): CoordinatorStatus {
    const s = this.#state
    let progress: Progress = s.group?.resume ?? this.#stopped
    if (this.#stopped.step > progress.step) progress = this.#stopped
    for (const e of s.trainers.values()) if (e.progress.step > progress.step) progress = e.progress
    const members = s.phase === 'waiting' ? [] : s.synchronous ? holders(s) : training(s)
    return {
      state: s.phase,
      message: s.message,
      generation: s.group?.generation ?? (s.initial === undefined ? 0 : 1),
      members: members.map(m => ({ trainer: m.trainer, peer: m.node })),
      progress,
      ...this.#metrics.of(s.trainers.keys(), samplesOf(progress, s.record.fingerprint.count))
    }
  }

  get usage(): CoordinatorUsage {
    const { trainers, starting, group, initial, unfit, refused } = this.#state
    const slots = [...new Set([...[...trainers.values()].map(e => e.member.slot), ...starting.keys()])]
    return {
      slots,
      counted: Math.round(this.#counted),
      begun: group !== undefined || initial !== undefined || training(this.#state).length > 0,
      unfit: [...unfit],
      refused: [...refused.keys()]
    }
  }

  /** The live trainers, or undefined while one that holds the model state may not have sent a heartbeat yet. */
  get trainers(): GroupMember[] | undefined {
    return awaitsState(this.#state, this.#ports.clock.now()) ? undefined : [...this.#state.trainers.values()].map(e => e.member)
  }

  #env(): Env {
    return { now: this.#ports.clock.now(), random: this.#ports.random }
  }

  #tick(): void {
    if (this.#ended.signal.aborted) return
    const known = this.#ports.group(this.#state.record.job)
    const isNews = known !== undefined && hasStarted(known) && known.generation > (this.#state.group?.generation ?? 0)
    if (isNews) this.#step({ type: 'learned', group: known })
    const alive = this.#ports.alive()
    // After a partition or a restart, the nodes that appear may know later generations, decided by other voters.
    if (this.#state.synchronous && (isNews || alive.join() !== this.#readAmong)) void this.#readRegister()
    this.#readAmong = alive.join()
    for (const node of this.#leaving) if (!alive.includes(node)) this.#leaving.delete(node)
    const share = this.#ports.share()
    const left = this.#ports.left()
    const view = JSON.stringify([alive, left, share])
    const now = this.#ports.clock.now()
    this.#count(this.usage.slots.length, now - this.#countedAt)
    this.#countedAt = now
    if (view !== this.#view) {
      this.#view = view
      this.#step({ type: 'view', alive, left, share })
    } else this.#step({ type: 'tick' })
    this.#cancelTick = this.#ports.clock.setTimer(TICK_INTERVAL_MS, () => this.#tick())
  }

  /** Counts device time. Startup is free, because a job that starts slowly would otherwise use up its time slice before it trains. */
  #count(slots: number, elapsed: number): void {
    const { phase } = this.#state
    const trains = phase === 'running' || phase === 'paused'
    this.#starting = slots === 0 ? 0 : this.#starting + (trains ? 0 : elapsed)
    if (trains || this.#starting > FREE_STARTUP_MS) this.#counted += slots * elapsed
  }

  #step(event: CoordinatorEvent): void {
    if (this.#ended.signal.aborted) return
    for (const effect of coordinatorStep(this.#state, event, this.#env())) this.#carryOut(effect)
  }

  #carryOut(effect: CoordinatorEffect): void {
    const { job } = this.#state.record
    switch (effect.type) {
      case 'start':
        this.#ports.start(effect).then(
          () => this.#step({ type: 'started', slot: effect.slot }),
          error => {
            this.#ports.logger.debug(`${effect.slot} starts no trainer: ${error.message}`)
            this.#step({ type: 'refused', slot: effect.slot, reason: error.message, unfit: false })
          }
        )
        break
      case 'dismiss':
        this.#ports.dismiss({ ...effect, leaves: true }).then(
          () => this.gone(effect.trainer),
          error => {
            this.#ports.logger.debug(`cannot dismiss ${effect.slot}: ${error.message}`)
            this.#step({ type: 'stayed', trainer: effect.trainer })
          }
        )
        break
      case 'requeue':
        void this.#requeue(effect.waits)
        break
      case 'propose':
        void this.#propose(effect)
        break
      case 'members':
        this.#ports.emit({ type: 'generation', job, generation: 1, members: effect.members, reason: effect.reason })
        break
      case 'fail':
        this.#ports.fail(effect.message)
        this.end()
        break
      case 'warn':
        this.#ports.emit({ type: 'log', level: 'warn', message: effect.message, node: this.#ports.self })
        break
      case 'phase':
        if (effect.phase === 'paused') {
          this.#ports.emit({ type: 'paused', job, missing: effect.missing, message: effect.message })
        } else if (effect.phase === 'running' && this.#paused) this.#ports.emit({ type: 'resumed', job })
        this.#paused = effect.phase === 'paused'
        this.#ports.emit({ type: 'state', job, state: effect.phase, ...(effect.message === '' ? {} : { message: effect.message }) })
        break
    }
  }

  /** Preempts the job. Its trainers write a checkpoint and stop, and they restart when the job gets devices again. */
  async #requeue(waits: string): Promise<void> {
    const { trainers, record } = this.#state
    const members = [...trainers.values()].map(e => e.member)
    for (const { progress } of trainers.values()) if (progress.step > this.#stopped.step) this.#stopped = progress
    const { begun, slots } = this.usage
    if (begun) this.#ports.emit({ type: 'log', level: 'warn', message: `gives its devices back: ${waits}`, node: this.#ports.self })
    try {
      await this.#ports.requeue(members, begun)
    } catch (error) {
      this.#ports.logger.warn(`job ${record.job} will resume from an earlier checkpoint: ${(error as Error).message}`)
    }
    const stayed = new Set<string>()
    const dismiss = (slot: string) => this.#ports.dismiss({ node: slot.slice(0, slot.indexOf('/')), slot, leaves: false })
    await Promise.all(slots.map(slot => dismiss(slot).catch(() => stayed.add(slot))))
    this.#step({ type: 'requeued', slots })
    for (const member of members) if (stayed.has(member.slot)) this.#step({ type: 'stayed', trainer: member.trainer })
  }

  /** Records that a slot cannot run the job. */
  unfit(slot: string, reason: string): void {
    this.#step({ type: 'refused', slot, reason, unfit: true })
  }

  async #propose(effect: Extract<CoordinatorEffect, { type: 'propose' }>): Promise<void> {
    const ports = this.#ports
    const { record, group: before, trainers, left } = this.#state
    // The core does not see the changes of voters that were decided before the job started.
    const known = ports.group(record.job)
    const next = before === undefined && known !== undefined && !hasStarted(known) ? nextRegister(record, known) : effect
    const { generation } = next
    const { voters, needed } = quorumOf(record.job, next.voters, ports.alive(), left)
    const staying = (): string[] => ports.staying().filter(peer => !this.#leaving.has(peer))
    const reachable = () => voters.filter(v => ports.alive().includes(v))
    const forced = record.spec.onSplit === 'continue' && reachable().length < needed
    // This is computed before the vote, because a trainer that appears during the vote is not among the proposed members.
    const lost = before?.members.filter(m => !trainers.has(m.trainer)) ?? []
    try {
      const start = await ports.resumePoint().catch((error: Error) => error)
      const result = await ports.agreement.propose(generationKey(record.job, generation), {
        voters,
        outsider: true,
        quorum: forced ? Math.max(1, reachable().length) : needed,
        learners: votersOf(record.job, effect.members, staying()),
        alive: () => ports.alive(),
        choose: reports =>
          groupRecord.encode(
            composeGroup({
              job: record,
              generation,
              members: effect.members,
              alive: staying(),
              reports: reports.map(r => voterReport.decode(r.report)),
              forced,
              reason: effect.reason,
              ...(before === undefined ? {} : { before, lost }),
              start
            })
          ),
        deadline: PROPOSAL_TIMEOUT_MS,
        signal: this.#ended.signal
      })
      const group = groupRecord.decode(result.value)
      if (result.mine) {
        ports.emit({
          type: 'generation',
          job: record.job,
          generation: group.generation,
          members: group.members.map(m => m.trainer),
          reason: group.forced ? `${group.reason}; without a majority, as chosen` : group.reason
        })
      }
      ports.decided(group)
      if (!hasStarted(group)) return await this.#propose(effect)
      this.#step({ type: 'decided', group })
    } catch (error) {
      if (this.#ended.signal.aborted) return
      const alive = ports.alive()
      const missing = voters.filter(v => !alive.includes(v) && !left.includes(v))
      const message =
        error instanceof NoQuorumError
          ? noQuorumMessage(record.job, voters.length, needed, missing.map(ports.hostName))
          : error instanceof GradmeshError
            ? error.message
            : `cannot form generation ${generation}: ${(error as Error).message}`
      ports.logger.debug(message)
      this.#step({ type: 'undecided', missing, message })
    }
  }

  /** Learns the generations that were decided without this node. A request during a read starts another read afterwards. */
  async #readRegister(): Promise<void> {
    this.#readAgain = true
    if (this.#reading) return
    this.#reading = true
    const { agreement, logger } = this.#ports
    const { signal } = this.#ended
    try {
      while (this.#readAgain && !signal.aborted) {
        this.#readAgain = false
        const alive = this.#ports.alive()
        const hosts = [...this.#state.trainers.values()].map(e => e.member.node).filter(node => alive.includes(node))
        const latest = (): GroupRecord | undefined => this.#latest()
        const learned = (group: GroupRecord): void => this.#learn(group)
        await catchUp({ job: this.#state.record, agreement, latest, learned, peers: [...hosts, ...alive], timeoutMs: 1000, signal })
      }
    } catch (error) {
      logger.warn(`cannot read the job's generations: ${(error as Error).message}`)
    } finally {
      this.#reading = false
    }
  }

  /** Returns the latest decided record, which may be a change of voters that the core does not see. */
  #latest(): GroupRecord | undefined {
    const { group, record } = this.#state
    const known = this.#ports.group(record.job)
    return (known?.generation ?? 0) > (group?.generation ?? 0) ? known : group
  }

  #learn(group: GroupRecord): void {
    if (group.job !== this.#state.record.job) return
    this.#ports.decided(group)
    if (hasStarted(group)) this.#step({ type: 'learned', group })
  }
}

/** Says why a job is paused and what continues it. */
function noQuorumMessage(job: string, voters: number, needed: number, missing: readonly string[]): string {
  const cause = `${needed} of ${voters} voters must agree`
  if (missing.length === 0) return `${cause}, but too few answered in time; the job keeps trying`
  const [them, are] = missing.length === 1 ? ['that node', 'it is'] : ['those nodes', 'they are']
  const remedy = `start or reconnect ${them}, or if ${are} gone permanently, run: mesh recover ${job} --force`
  return `${cause}, but ${missing.join(', ')} did not answer; ${remedy}`
}
