import { type Clock, createRng, DeadlineError, type Env, GradmeshError, type Logger, NoQuorumError, type Rng } from '../../common/index.ts'
import { counted, time } from '../../common/text/index.ts'
import { type CoordinatorStatus, type CoordinatorUsage, type HeartbeatReply, Node } from '../actors.ts'
import type { Branches } from '../agent/branches/branches.ts'
import type { JobCompletion } from '../agent/completion.ts'
import { findingOf } from '../agent/findings.ts'
import type { AgentContext, LocalCoordinator, LocalJob } from '../agent/local-job.ts'
import { MAX_LEAVE_MS } from '../agent/local-workers.ts'
import type { JobVoters } from '../agent/voters.ts'
import { nodesSupporting } from '../compatibility.ts'
import { VOTING_REASONS } from '../events/generation-cause.ts'
import { generationEvent } from '../events/generation-event.ts'
import type { Files } from '../files/file-exchange.ts'
import type { JobQueue } from '../queue/job-queue.ts'
import {
  FRESH_START,
  type GroupMember,
  type GroupRecord,
  generationKey,
  groupRecord,
  type Heartbeat,
  MAIN_SLOT_FINDING,
  memberStatus,
  type PeerFailureReport,
  type Progress,
  SHARED_DISK_FINDING,
  type Start,
  samplesOf,
  voterReport
} from '../records.ts'
import { collectStacks } from '../stacks/collect.ts'
import { describeStack } from '../stacks/text.ts'
import type { Division } from '../types.ts'
import type { LastCheckpoint } from '../worker.ts'
import { canPause, expectsJoiner, joinersOf } from './admission.ts'
import { forkBefore } from './branches-core.ts'
import { coordinatorStep, createCoordinator } from './core.ts'
import { dismiss, probeTargets } from './eviction.ts'
import { composeGroup, quorumOf, votersOf } from './group.ts'
import { awaitsState } from './heartbeats.ts'
import { LateNodes } from './late-nodes.ts'
import { LostWork, loggedWork, startsOver } from './lost-work.ts'
import { holders, training, working } from './members.ts'
import { JobMetrics } from './metrics.ts'
import { type Claim, type ClaimReply, PartClaims } from './parts.ts'
import { lostStepsMessage } from './replica-state.ts'
import { Roster } from './roster.ts'
import type { CoordinatorEffect, CoordinatorEvent, CoordinatorState } from './state.ts'
import { type HostError, judgeError, nodesFailingAt } from './step-errors.ts'
import { TurnMeter } from './turn-meter.ts'
import { hasStarted, nextRegister } from './voter-change.ts'

const TICK_INTERVAL_MS = 100
/** A job this young cannot have trainers that a new coordinator has not heard from. */
const FRESH_JOB_MS = 3000
/** A proposal that has found no quorum by then is abandoned and retried later. */
const PROPOSAL_TIMEOUT_MS = 3000
/** In each time slice, trainers may take this long to start before their device time counts. */
const FREE_STARTUP_MS = 60_000
/** The timeout for starting a worker is long because its node may first have to fetch large inputs. */
const START_TIMEOUT_MS = 600_000
const DISMISS_TIMEOUT_MS = 30_000
/** An error is cut to this length, so that its hosts fit into the result too. */
const MAX_ERROR_LENGTH = 1500
/** `mesh doctor JOB` shows the others. */
const MAX_LOGGED_STACKS = 6

/** The parts of its node that a coordinator works with. */
export interface CoordinatorComponents extends AgentContext {
  files: Files
  queue: JobQueue
  voters: JobVoters
  branches: Branches
  completion: JobCompletion
  /** Measures the timeouts of trainers. It runs slower on an overloaded machine. @default clock */
  timeoutClock?: Clock
}

/** Coordinates one job: it feeds heartbeats and membership changes to the state machine in core.ts and executes its effects. */
export class JobCoordinator implements LocalCoordinator {
  division: Division | undefined
  readonly #job: LocalJob
  readonly #state: CoordinatorState
  readonly #node: CoordinatorComponents
  readonly #logger: Logger
  readonly #random: Rng
  readonly #ended = new AbortController()
  readonly #metrics = new JobMetrics()
  readonly #roster = new Roster()
  readonly #lostWork = new LostWork()
  readonly #lateNodes = new LateNodes()
  readonly #parts: PartClaims
  readonly #turns: TurnMeter
  #cancelTick: (() => void) | undefined
  /** Nodes that are about to stop, and must not become voters. */
  readonly #leaving = new Set<string>()
  #paused = false
  #reading = false
  #readAgain = false
  /** The live nodes when the register was last read. */
  #readAmong = ''
  #initialStart: { of: string[]; start?: Start } | undefined
  /** Why the last attempt to start the job failed. */
  #waits = ''
  #encoded: { of: GroupRecord; group: Uint8Array } | undefined
  /** The ready trainers of an asynchronous job and their highest step. Every heartbeat asks for them, so they are kept until a change. */
  #ready: { members: GroupMember[]; step: number } | undefined
  #view = ''
  #counted = 0
  /** How long the trainers of this time slice have been starting, in milliseconds. */
  #starting = 0
  /** The job's progress when it last released its devices. */
  #stopped: Progress = FRESH_START
  #countedAt: number

  constructor(job: LocalJob, node: CoordinatorComponents) {
    const { record, outline } = job
    this.#job = job
    this.#node = node
    this.#logger = node.logger.child(`job/${record.job}`)
    this.#random = createRng(`${node.mesh.peer}/${record.job}`)
    this.#parts = new PartClaims(outline.parts ?? 0)
    this.#countedAt = node.clock.now()
    // This only speeds up the start. A wrong clock does no harm, because each node grants a slot only once.
    const fresh = !job.coordinatedElsewhere && Math.abs(Date.now() - record.submitted) < FRESH_JOB_MS
    this.#state = createCoordinator(record, outline.generations !== undefined, fresh, this.#env())
    this.#state.waitForSlowNodes = outline.generations?.waitForSlowNodes ?? false
    this.#state.replica = outline.generations?.replica
    this.#state.idles = outline.idles
    this.#state.runsScript = this.#state.synchronous && job.saving === 'by itself'
    this.#state.mayDeadlock = outline.mayDeadlock
    this.#state.group = job.group
    this.#turns = new TurnMeter(job, this.#state)
  }

  /** Reads the generations that were decided before this coordinator existed, then starts coordinating. */
  async begin(): Promise<void> {
    this.#readAmong = this.#alive().join()
    if (this.#state.synchronous) await this.#readRegister()
    this.#tick()
  }

  end(): void {
    this.#ended.abort()
    this.#cancelTick?.()
  }

  heartbeat(request: Heartbeat): HeartbeatReply {
    if (!this.#job.isOnBranch(request.member.node)) return {}
    this.#leaving.delete(request.member.node)
    this.#step({ type: 'heartbeat', ...request })
    const s = this.#state
    const hangs = request.overdue !== undefined && s.trainers.has(request.member.trainer)
    if (hangs && this.#metrics.overdue(s.trainers).size === 0) void this.#logStacks()
    this.#metrics.record(request, s.trainers)
    this.#turns.heard(request)
    if (request.generation >= (s.group?.generation ?? 1) && !request.lacksState && s.trainers.has(request.member.trainer))
      this.#lostWork.reached(request.progress.step, this.#node.clock.now())
    const probe = probeTargets(s, request.member.slot)
    if (probe !== undefined) return { probe }
    // A trainer in a later generation knows of a decision that this node has missed.
    if (s.synchronous && request.generation > (s.group?.generation ?? 0)) void this.#readRegister()
    if (s.synchronous) {
      const { restarts } = this.#turns
      const reply: HeartbeatReply = restarts === undefined ? {} : { restarts }
      if (s.pausing === s.group?.generation) {
        reply.pause = s.pausing
        reply.joiners = joinersOf(s, s.group).flatMap(({ ready, member: { trainer, endpoints } }) => (ready ? { trainer, endpoints } : []))
      }
      if (s.group === undefined || s.group.generation <= request.generation) return reply
      if (this.#encoded?.of !== s.group) this.#encoded = { of: s.group, group: groupRecord.encode(s.group) }
      return { ...reply, group: this.#encoded.group }
    }
    // A trainer that is not ready gets no list. It might act on the reply later, when the initial trainers are long gone.
    if (s.initial === undefined || !request.ready) return {}
    if (this.#initialStart?.of !== s.initial) {
      this.#begin(s.initial)
      return {}
    }
    if (this.#initialStart.start === undefined) return {}
    this.#ready ??= this.#listReady()
    this.#ready.step = Math.max(this.#ready.step, s.trainers.get(request.member.trainer)?.progress.step ?? 0)
    return { ...this.#roster.tell(s.initial, this.#initialStart.start, this.#ready.members, request.version), step: this.#ready.step }
  }

  #listReady(): { members: GroupMember[]; step: number } {
    const live = [...this.#state.trainers.values()]
    // A trainer that is still opening its data cannot receive messages, and the samples assigned to it would wait.
    const members = live.filter(e => e.ready).map(e => (e.follows ? { ...e.member, follows: true } : e.member))
    return { members, step: Math.max(0, ...live.map(e => e.progress.step)) }
  }

  /** Determines where the initial trainers start, before they are told to. */
  #begin(initialMembers: string[]): void {
    const begun: { of: string[]; start?: Start } = { of: initialMembers }
    this.#initialStart = begun
    this.#node.voters.resumePoint(this.#job).then(
      start => {
        begun.start = start
        if (initialMembers.length > 0) void this.#reportReturn(start.step)
      },
      ({ message }: Error) => {
        if (message !== this.#waits) this.#warn(`the job cannot start yet: ${message}`)
        this.#waits = message
        if (this.#initialStart === begun) this.#initialStart = undefined
      }
    )
  }

  regroupBetweenSteps(): boolean {
    const { group } = this.#state
    if (group === undefined || !canPause(this.#state, group)) return false
    if (!expectsJoiner(this.#state, group, this.#env().now)) this.#state.pausing = group.generation
    return true
  }

  /** Returns the node that runs a trainer, if the trainer has sent a heartbeat. */
  nodeOf(trainer: string): string | undefined {
    return this.#state.trainers.get(trainer)?.member.node
  }

  gone(trainer: string, reason?: string, leaves = false): void {
    const node = this.nodeOf(trainer)
    if (leaves && node !== undefined) this.#leaving.add(node)
    this.#step({ type: 'gone', trainer, reason, leaves })
  }

  reportPeerFailure(report: PeerFailureReport): void {
    this.#step({ type: 'peerFailure', ...report })
  }

  claim(claim: Claim): ClaimReply {
    const reply = this.#parts.claim(claim, this.#state.trainers, this.#node.files.held(this.#job))
    this.#turns.partsDone(reply.done)
    return reply
  }

  status(): CoordinatorStatus {
    const s = this.#state
    let progress: Progress = s.group?.resume ?? this.#stopped
    if (this.#stopped.step > progress.step) progress = this.#stopped
    for (const e of s.trainers.values()) if (e.progress.step > progress.step) progress = e.progress
    const members = s.phase === 'waiting' ? [] : s.synchronous ? holders(s) : working(s)
    const overdue = this.#metrics.overdue(s.trainers)
    const [first] = s.phase === 'running' ? overdue.values() : []
    const hang = first !== undefined && overdue.size > 1 ? `${overdue.size} trainers seem to hang; ${first}` : first
    return {
      state: s.phase,
      message: hang ?? s.message,
      ...(overdue.size > 0 && { overdue: [...overdue.keys()] }),
      generation: s.group?.generation ?? (s.initial === undefined ? 0 : 1),
      members: members.map(memberStatus),
      ...(this.division && { division: this.division }),
      progress,
      ...this.#metrics.of(s.trainers.keys(), samplesOf(progress, this.#job.outline.epochSize))
    }
  }

  get usage(): CoordinatorUsage {
    const { trainers, starting, group, initial, ineligible, refused } = this.#state
    const slots = [...new Set([...[...trainers.values()].map(e => e.member.slot), ...starting.keys()])]
    return {
      slots,
      counted: Math.round(this.#counted),
      ...this.#turns.usage,
      begun: group !== undefined || initial !== undefined || training(this.#state).length > 0,
      ineligible: [...ineligible],
      refused: [...refused.keys()]
    }
  }

  get workers(): number {
    return this.#state.trainers.size
  }

  get trainers(): GroupMember[] | undefined {
    return awaitsState(this.#state, this.#env().now) ? undefined : [...this.#state.trainers.values()].map(e => e.member)
  }

  #env(): Env {
    return { now: (this.#node.timeoutClock ?? this.#node.clock).now(), random: this.#random }
  }

  /** Returns the live nodes that can run the job. */
  #alive(): string[] {
    return nodesSupporting(this.#node.mesh, this.#job.record.requires)
  }

  /** Returns those of them that cannot write to their state folders. */
  #unwritable(): string[] {
    return this.#alive().filter(peer => this.#node.mesh.capabilities(peer)?.storageFault !== undefined)
  }

  /** Returns the nodes of the group that are dead or have left. */
  #goneNodes(alive: readonly string[]): string[] {
    const missing = this.#state.group?.members.map(m => m.node).filter(node => !alive.includes(node)) ?? []
    if (missing.length === 0) return []
    const gone = this.#node.mesh.members().filter(({ state }) => state === 'dead' || state === 'left')
    return missing.filter(node => gone.some(({ peer }) => peer === node))
  }

  async #logStacks(): Promise<void> {
    const { stacks } = await collectStacks(this.#node, this.#job)
    for (const stack of stacks.slice(0, MAX_LOGGED_STACKS)) this.#warn(describeStack(stack))
  }

  #warn(message: string): void {
    this.#job.add({ type: 'log', level: 'warn', message, node: this.#node.mesh.peer })
  }

  /** @param leaves - whether the job continues without the worker, which then first hands over what only it holds */
  #dismiss(slot: string, leaves: boolean): Promise<void> {
    const node = slot.slice(0, slot.indexOf('/'))
    const request = { job: this.#job.record.job, slot, leaves }
    return this.#node.runtime
      .at(Node, node, { node })
      .call('dismiss', request, { deadline: DISMISS_TIMEOUT_MS + (leaves ? MAX_LEAVE_MS : 0) })
  }

  /** Passes the latest group that this node knows to the state machine, and returns whether it was new. */
  #learnGroup(): boolean {
    const { group } = this.#job
    if (group === undefined || group.generation <= (this.#state.group?.generation ?? 0)) return false
    this.#step({ type: 'learned', group })
    return true
  }

  #tick(): void {
    if (this.#ended.signal.aborted) return
    const isNews = this.#learnGroup()
    const alive = this.#alive()
    // After a partition or a restart, the nodes that appear may know later generations, decided by other voters.
    if (this.#state.synchronous && (isNews || alive.join() !== this.#readAmong)) void this.#readRegister()
    this.#readAmong = alive.join()
    for (const node of this.#leaving) if (!alive.includes(node)) this.#leaving.delete(node)
    const share = this.#node.queue.share(this.#job)
    const left = this.#node.voters.left()
    const gone = this.#goneNodes(alive)
    const view = JSON.stringify([alive, left, gone])
    const now = this.#node.clock.now()
    const { slots } = this.usage
    this.#count(slots.length, now - this.#countedAt)
    this.#turns.pass(now - this.#countedAt, slots, this.#firstStep())
    this.#countedAt = now
    if (view !== this.#view || share !== this.#state.share) {
      this.#view = view
      this.#step({ type: 'view', alive, left, gone, share })
    } else this.#step({ type: 'tick' })
    this.#cancelTick = this.#node.clock.setTimer(TICK_INTERVAL_MS, () => this.#tick())
  }

  /** Returns the step at which the current trainers began. */
  #firstStep(): number {
    return (this.#state.group?.resume ?? this.#initialStart?.start)?.step ?? 0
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
    if (event.type !== 'heartbeat' || !this.#isListedAs(event)) this.#ready = undefined
    for (const effect of coordinatorStep(this.#state, event, this.#env())) this.#carryOut(effect)
    if (event.type !== 'heartbeat') for (const late of this.#lateNodes.find(this.#state, this.#node.mesh.peer)) this.#job.add(late)
  }

  /** Whether a heartbeat changes nothing about its trainer's entry in the roster. */
  #isListedAs({ member, ready, follows }: Pick<Heartbeat, 'member' | 'ready' | 'follows'>): boolean {
    const known = this.#state.trainers.get(member.trainer)
    return known?.ready === ready && known.follows === follows && known.member.endpoints.join() === member.endpoints.join()
  }

  #carryOut(effect: CoordinatorEffect): void {
    const { job } = this.#state.record
    switch (effect.type) {
      case 'start':
        this.#node.runtime
          .at(Node, effect.node, { node: effect.node })
          .call(
            'start',
            { job, slot: effect.slot, device: effect.device, ...(effect.part !== undefined && { part: effect.part }) },
            { deadline: START_TIMEOUT_MS }
          )
          .then(
            () => this.#step({ type: 'started', slot: effect.slot }),
            error => {
              // A copy of a checkpoint or of shared files has no time limit.
              const mayBeCopying = error instanceof DeadlineError
              if (mayBeCopying && this.#state.starting.has(effect.slot) && !this.#ended.signal.aborted) return this.#carryOut(effect)
              this.#logger.debug(`cannot start a worker in ${effect.slot}: ${error.message}`)
              this.#step({ type: 'refused', slot: effect.slot, reason: error.message, ineligible: false })
            }
          )
        break
      case 'dismiss':
        this.#dismiss(effect.slot, true).then(
          () => this.gone(effect.trainer),
          error => {
            this.#logger.debug(`cannot stop the worker in ${effect.slot}: ${error.message}`)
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
        this.#job.add(generationEvent(job, 1, effect.members, effect.reason))
        break
      case 'fail':
        this.#node.completion.fail(this.#job, effect.message)
        this.end()
        break
      case 'warn':
        this.#warn(effect.message)
        break
      case 'phase':
        if (effect.phase === 'paused') {
          this.#job.add({ type: 'paused', job, missing: effect.missing, message: effect.message })
        } else if (effect.phase === 'running' && this.#paused) this.#job.add({ type: 'resumed', job })
        this.#paused = effect.phase === 'paused'
        this.#job.add({ type: 'state', job, state: effect.phase, ...(effect.message === '' ? {} : { message: effect.message }) })
        break
    }
  }

  /** Preempts the job. Its trainers write a checkpoint and stop, and they restart when the job gets devices again. */
  async #requeue(waits: string): Promise<void> {
    const { trainers } = this.#state
    const members = [...trainers.values()].map(e => e.member)
    for (const { progress } of trainers.values()) if (progress.step > this.#stopped.step) this.#stopped = progress
    const { begun, slots } = this.usage
    const began = this.#node.clock.now()
    if (begun || members.length > 0) this.#warn(`the job was preempted and releases its devices: ${waits}`)
    const saved = begun ? await this.#node.completion.checkpoint(this.#job, members).catch((error: Error) => error) : undefined
    if (members.length > 0) this.#reportLoss(saved)
    const stayed = new Set<string>()
    await Promise.all(slots.map(slot => this.#dismiss(slot, false).catch(() => stayed.add(slot))))
    this.#turns.stopped(this.#node.clock.now() - began)
    this.#lostWork.forget()
    // A trainer that has appeared meanwhile may have started after its dismissal. If its heartbeats were ignored, it would keep its device.
    const survivors = new Set([...trainers.keys(), ...members.map(({ trainer }) => trainer)])
    for (const { trainer, slot } of members) if (!stayed.has(slot)) survivors.delete(trainer)
    this.#step({ type: 'requeued', slots })
    for (const trainer of survivors) if (this.#state.ended.has(trainer)) this.#step({ type: 'stayed', trainer })
  }

  /** Logs how much work a preemption has cost. A script's leader does that itself, because a script may save when it is told to stop. */
  #reportLoss(saved: LastCheckpoint | Error | undefined): void {
    const { saving, outline } = this.#job
    const { launchMs, heldMs = 0, savedMs = 0 } = this.#turns.usage.turn ?? {}
    if (launchMs === undefined) this.#warn(`the job was still starting, so it has lost only the ${time(heldMs)} of that`)
    else if (outline.idles) return
    else if (saved === undefined)
      this.#warn(`${time(heldMs - savedMs)} of work is lost${saving === 'never' ? ', because the job cannot save' : ''}`)
    else if (saved instanceof Error) {
      const { step } = this.#stopped
      this.#node.voters.resumePoint(this.#job).then(
        start =>
          this.#warn(
            `${counted(step - start.step, 'step')} after step ${start.step} must be repeated, because no checkpoint was written: ${saved.message}`
          ),
        () => this.#warn(`the steps after the job's last checkpoint must be repeated, because no new one was written: ${saved.message}`)
      )
    } else {
      const message = `the job is saved at step ${saved.step}, so no work is lost`
      this.#job.add({ type: 'log', level: 'info', message, node: this.#node.mesh.peer })
    }
  }

  async #reportReturn(step: number): Promise<void> {
    if (this.#job.kind.checkpoints === undefined) return
    const work = this.#lostWork.hasHeard ? this.#lostWork : await loggedWork(this.#job.journal)
    const message = work.returnTo(step)
    if (message !== undefined) this.#warn(message)
    else if (!work.hasHeard && this.#job.coordinatedElsewhere && this.#state.share.begun)
      this.#warn(`no trainer has the job's state, so it continues from step ${step} and repeats any later steps`)
  }

  /** Returns whether the job continues without the trainer that has had an error. If the job cannot, it saves its state and fails. */
  reportError(error: HostError, message: string): boolean {
    const s = this.#state
    if (this.#ended.signal.aborted || this.#job.ending || !this.#job.isOnBranch(error.node)) return false
    const verdict = judgeError(s, error, this.#env().now)
    if (verdict !== 'fail') return verdict === 'leave out'
    const place = s.alive.length > 1 ? `; this happened on ${nodesFailingAt(s, error.step).join(' and ')}` : ''
    // The checkpoint of a split model needs the part that has failed, for which the others may still be waiting.
    const withState = s.synchronous ? holders(s) : training(s)
    const canSave = s.replica === undefined && error.step > 0
    this.#node.completion.fail(this.#job, message.slice(0, MAX_ERROR_LENGTH) + place, canSave ? withState : [])
    this.end()
    return false
  }

  /** Records that a slot cannot run the job. @param certain - whether another attempt would fail too */
  reportIneligible(slot: string, reason: string, certain = false): void {
    this.#step({ type: 'refused', slot, reason, ineligible: true, certain })
  }

  /** Opens a branch if the next generation has no quorum and the job may go on without one. Returns whether it can have branches. */
  #branchIfNeeded(latest: GroupRecord | undefined, members: readonly GroupMember[]): boolean {
    const { mesh, branches } = this.#node
    const { record, alive, left } = this.#state
    const { generation, voters: recorded } = nextRegister(record, latest, this.#job.lineage)
    const { voters, needed } = quorumOf(record.job, recorded, alive, left)
    if (!this.#job.outline.generations?.mayBranch) return false
    const fork = forkBefore(this.#state, {
      self: mesh.peer,
      voters,
      needed,
      members,
      unwritable: this.#unwritable(),
      copiedStep: branches.copiedStep(this.#job),
      sharesDisk: findingOf(mesh, record.job, SHARED_DISK_FINDING) !== undefined
    })
    if (fork !== undefined) branches.open(this.#job, { ...fork, generation })
    return true
  }

  #mainSlot(): string | undefined {
    const finding = findingOf(this.#node.mesh, this.#state.record.job, MAIN_SLOT_FINDING)
    return finding && String(JSON.parse(finding.text))
  }

  async #propose(effect: Extract<CoordinatorEffect, { type: 'propose' }>): Promise<void> {
    const { mesh } = this.#node
    const { record, group: before, trainers, left, replica, reached } = this.#state
    // The core does not see the changes of voters that were decided before the job started.
    const known = this.#node.voters.latest(this.#job)
    const latest = before ?? (known !== undefined && !hasStarted(known) ? known : undefined)
    const mayBranch = this.#branchIfNeeded(latest, effect.members)
    const { generation, branch, voters: recorded } = nextRegister(record, latest, this.#job.lineage)
    const { voters, needed } = quorumOf(record.job, recorded, this.#alive(), left)
    const staying = (): string[] =>
      this.#node.voters.staying(record.requires).filter(peer => !this.#leaving.has(peer) && this.#node.voters.mayVote(this.#job, peer))
    const reachable = () => voters.filter(v => this.#alive().includes(v))
    const forced = record.spec.onSplit === 'continue' && !mayBranch && reachable().length < needed
    // This is computed before the vote, because a trainer that appears during the vote is not among the proposed members.
    const lost = before?.members.filter(m => !trainers.has(m.trainer)) ?? []
    try {
      const start = await this.#node.voters.resumePoint(this.#job).catch((error: Error) => error)
      const result = await mesh.agreement.propose(generationKey(record.job, generation, branch), {
        voters,
        outsider: true,
        quorum: forced ? Math.max(1, reachable().length) : needed,
        learners: votersOf(record.job, effect.members, staying()),
        alive: () => this.#alive(),
        choose: reports =>
          groupRecord.encode(
            composeGroup({
              job: record,
              algorithm: this.#job.outline.generations?.algorithm,
              generation,
              branch,
              members: effect.members,
              main: this.#mainSlot(),
              alive: staying(),
              reports: reports.map(r => voterReport.decode(r.report)),
              forced,
              reason: effect.reason,
              before,
              lost,
              replica,
              spare: effect.spare,
              reached: reached.origin === before?.generation ? reached.step : 0,
              start
            })
          ),
        deadline: PROPOSAL_TIMEOUT_MS,
        signal: this.#ended.signal
      })
      const group = groupRecord.decode(result.value)
      if (result.mine) {
        const isAlone = group.forced || this.#job.lineage.at(-1)?.generation === generation
        const reason = isAlone ? `${group.reason}; ${VOTING_REASONS.noMajority}` : group.reason
        this.#job.add(generationEvent(record.job, generation, group.members, reason))
        if (group.resume.lostSteps !== undefined) this.#warn(lostStepsMessage(group.resume))
        else if (replica === undefined && before !== undefined && startsOver(group, before)) void this.#reportReturn(group.resume.step)
      }
      if (!this.#node.voters.learn(group)) return
      if (!hasStarted(group)) return await this.#propose(effect)
      this.#step({ type: 'decided', group })
    } catch (error) {
      if (this.#ended.signal.aborted) return
      const alive = this.#alive()
      const missing = voters.filter(v => !alive.includes(v) && !left.includes(v))
      // A voter that cannot store its vote does not answer, although it is alive.
      const faults = voters.flatMap(voter => {
        const fault = alive.includes(voter) ? mesh.capabilities(voter)?.storageFault : undefined
        return fault === undefined ? [] : [`${mesh.hostName(voter)} cannot write to its state folder: ${fault}`]
      })
      const message =
        error instanceof NoQuorumError
          ? [...faults, noQuorumMessage(record.job, voters.length, needed, missing.map(mesh.hostName))].join('; ')
          : error instanceof GradmeshError
            ? error.message
            : `cannot form generation ${generation}: ${(error as Error).message}`
      this.#logger.debug(message)
      this.#step({ type: 'undecided', missing, message })
      if (mayBranch && voters.length === 2 && record.spec.onSplit !== 'wait') this.#releaseUnwritable()
    }
  }

  /** The node of a member must vote. So the job gives up the trainers of a node that cannot, if another one has the state. */
  #releaseUnwritable(): void {
    const s = this.#state
    const unwritable = this.#unwritable()
    if (s.replica !== undefined || holders(s).every(({ node }) => unwritable.includes(node))) return
    for (const trainer of s.trainers.values()) if (unwritable.includes(trainer.member.node)) this.#carryOut(dismiss(s, trainer))
  }

  /** Learns the generations that were decided without this node. A request during a read starts another read afterwards. */
  async #readRegister(): Promise<void> {
    this.#readAgain = true
    if (this.#reading) return
    this.#reading = true
    const { signal } = this.#ended
    try {
      while (this.#readAgain && !signal.aborted) {
        this.#readAgain = false
        const alive = this.#alive()
        const hosts = [...this.#state.trainers.values()].map(e => e.member.node).filter(node => alive.includes(node))
        await this.#node.voters.catchUp(this.#job, [...hosts, ...alive], { signal })
        this.#learnGroup()
      }
    } catch (error) {
      this.#logger.warn(`cannot read the job's generations: ${(error as Error).message}`)
    } finally {
      this.#reading = false
    }
  }
}

/** Explains why a job is paused and how to continue it. */
function noQuorumMessage(job: string, voters: number, needed: number, missing: readonly string[]): string {
  const cause = `${needed} of ${voters} voters must agree`
  if (missing.length === 0) return `${cause}, but too few answered in time; the job keeps trying`
  const [them, are] = missing.length === 1 ? ['that node', 'it is'] : ['those nodes', 'they are']
  const remedy = `start or reconnect ${them}, or if ${are} gone permanently, run: mesh recover ${job} --force`
  return `${cause}, but ${missing.join(', ')} did not answer; ${remedy}`
}
