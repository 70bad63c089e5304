// Measures the CPU time of a coordinator's decisions for nodes of four trainers. It runs the real state machine and planner without I/O.

import { createRng, invariant } from '../../common/index.ts'
import { coordinatorStep, createCoordinator } from '../../jobs/coordinator/core.ts'
import { composeGroup } from '../../jobs/coordinator/group.ts'
import type { CoordinatorEffect, CoordinatorEvent, CoordinatorState } from '../../jobs/coordinator/state.ts'
import { PLAN_TTL_MS } from '../../jobs/queue/job-queue.ts'
import { plan } from '../../jobs/queue/plan-core.ts'
import { freshAccount, type QueuedJob, type QueueSlot } from '../../jobs/queue/types.ts'
import { FRESH_START, type GroupMember } from '../../jobs/records.ts'
import { jobOf } from '../../test/training/job/jobs.ts'

export const JOB_KINDS = ['allreduce', 'split', 'gossip'] as const

const DEVICES = ['gpu:0', 'gpu:1', 'gpu:2', 'gpu:3']
const TICK_MS = 100
const MAX_TICKS = 200
const random = createRng(1)

/** A job whose trainers answer at once, and each send a heartbeat in every tick. */
class ScriptedJob {
  readonly #state: CoordinatorState
  #slots: QueueSlot[] = []
  #trainers: GroupMember[] = []
  #now = 0

  constructor(kind: (typeof JOB_KINDS)[number]) {
    this.#state = createCoordinator(jobOf({ trainers: 'all' }), kind !== 'gossip', true, { now: 0, random })
    if (kind === 'split') this.#state.replica = { parts: DEVICES.length, oneNode: true }
  }

  /** Runs until the job trains on all devices of these nodes. If nodes are lost, each remaining trainer reports a broken channel. */
  changeTo(nodes: string[]): void {
    const s = this.#state
    const hasLoss = nodes.length < s.alive.length
    this.#slots = nodes.flatMap(node => DEVICES.map(device => ({ name: `${node}/${device}`, node, device, labels: {} })))
    this.#trainers = this.#trainers.filter(({ node }) => nodes.includes(node))
    if (hasLoss) for (const _ of this.#trainers) this.#step({ type: 'peerFailure', generation: s.group?.generation ?? 1 })
    const slots = this.#slots.map(({ node, device }) => ({ node, device, free: true }))
    this.#step({ type: 'view', alive: nodes, share: { slots, fit: this.#slots.map(({ name }) => name) } })
    for (let ticks = 0; (s.group?.members ?? s.told)?.length !== slots.length; ticks++) {
      invariant(ticks < MAX_TICKS, 'the job has not reached its size')
      this.tick()
    }
  }

  /** @param isQuiet - whether the inputs of the plan are unchanged */
  tick(isQuiet = false): void {
    const s = this.#state
    this.#now += TICK_MS
    const generation = s.group?.generation ?? Number(s.initial !== undefined)
    const paused = s.synchronous ? s.pausing === s.group?.generation : undefined
    for (const member of this.#trainers) this.#step({ type: 'heartbeat', member, generation, progress: FRESH_START, ready: true, paused })
    const demand = { priority: 5, min: DEVICES.length, max: this.#slots.length, replica: s.replica, where: {}, slice: 60_000 }
    const job: QueuedJob = { ...demand, job: s.record.job, submitted: 0, account: freshAccount(0), state: 'ready' }
    if (!isQuiet || this.#now % PLAN_TTL_MS === 0) plan([job], this.#slots, this.#now)
    this.#step({ type: 'tick' })
  }

  #step(event: CoordinatorEvent): void {
    for (const effect of coordinatorStep(this.#state, event, { now: this.#now, random })) {
      if (effect.type === 'propose') this.#decide(effect)
      if (effect.type !== 'start') continue
      const { node, slot, part } = effect
      this.#trainers.push({ trainer: `trainer-${String(this.#trainers.length).padStart(4, '0')}`, node, slot, part, endpoints: [] })
    }
  }

  #decide(proposal: Extract<CoordinatorEffect, { type: 'propose' }>): void {
    const { record: job, group: before, alive, replica } = this.#state
    const { generation = 0, members = [] } = before ?? {}
    const state = { generation, origin: generation, progress: FRESH_START, hash: 'same', initialised: true }
    const reports = [{ trainers: members.map(({ trainer }) => ({ ...state, trainer })) }]
    const group = composeGroup({ ...proposal, job, before, alive, replica, reports, forced: false, start: FRESH_START })
    this.#step({ type: 'decided', group })
  }
}

function cpuMsOf(work: () => void): number {
  const before = process.cpuUsage()
  work()
  const { user, system } = process.cpuUsage(before)
  return (user + system) / 1000
}

/** Returns the CPU milliseconds for a job's start, a second without a change, the join of eight more nodes, and the loss of eight. */
export function measureCoordinator(kind: (typeof JOB_KINDS)[number], size: number): Record<'start' | 'second' | 'join' | 'loss', number> {
  const nodes = Array.from({ length: size + 8 }, (_, i) => `12D3KooW${String(i).padEnd(44, 'x')}`)
  const job = new ScriptedJob(kind)
  return {
    start: cpuMsOf(() => job.changeTo(nodes.slice(0, size))),
    second: cpuMsOf(() => Array.from({ length: 1000 / TICK_MS }, () => job.tick(true))),
    join: cpuMsOf(() => job.changeTo(nodes)),
    loss: cpuMsOf(() => job.changeTo(nodes.slice(8)))
  }
}
