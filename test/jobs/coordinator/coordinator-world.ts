import { createRng } from '../../../common/index.ts'
import { coordinatorStep, createCoordinator } from '../../../jobs/coordinator/core.ts'
import { slotName } from '../../../jobs/coordinator/members.ts'
import type { CoordinatorEffect, CoordinatorEvent, CoordinatorState, Slot } from '../../../jobs/coordinator/state.ts'
import type { GroupRecord } from '../../../jobs/records.ts'
import type { JobSpec } from '../../../node/service-types.ts'
import { jobOf, memberOn } from '../../training/job/jobs.ts'

const random = createRng(1)
const begin = { step: 0, epoch: 0, position: 0 }

/** A job on simulated nodes that have one device each. */
export class World {
  now = 0
  readonly state: CoordinatorState
  nodes: string[]
  readonly effects: CoordinatorEffect[] = []
  /** The slots that the plan allocates. */
  most: number
  /** Whether the job has trained before. */
  begun = false

  constructor(nodes: string[], spec: Partial<JobSpec> = {}, synchronous = true) {
    this.nodes = nodes
    this.most = typeof spec.trainers === 'number' ? spec.trainers : Number.POSITIVE_INFINITY
    this.state = createCoordinator(jobOf(spec), synchronous, false, { now: 0, random })
    this.state.waitForSlowNodes = spec.scaleLr ?? false
    this.view()
  }

  step(event: CoordinatorEvent): CoordinatorEffect[] {
    const effects = coordinatorStep(this.state, event, { now: this.now, random })
    this.effects.push(...effects)
    return effects
  }

  view(free: (node: string) => boolean = () => true): CoordinatorEffect[] {
    const all: Slot[] = this.nodes.map(node => ({ node, device: 'cpu:0', free: free(node) }))
    const slots = all.filter(slot => !this.state.refused.has(slotName(slot)))
    const fit = all.map(slotName)
    return this.step({ type: 'view', alive: this.nodes, share: { slots: slots.slice(0, this.most), fit, begun: this.begun } })
  }

  heartbeat(
    node: string,
    options: {
      suffix?: string
      generation?: number
      fence?: number
      broken?: boolean
      ready?: boolean
      step?: number
      busy?: boolean
      probed?: boolean
      paused?: boolean
      round?: 'open' | 'closed'
      lacksState?: boolean
      installs?: boolean
    } = {}
  ): CoordinatorEffect[] {
    return this.step({
      type: 'heartbeat',
      member: memberOn(node, options.suffix),
      generation: options.generation ?? 0,
      fence: options.fence,
      broken: options.broken,
      busy: options.busy,
      probed: options.probed,
      round: options.round,
      paused: options.paused,
      lacksState: options.lacksState,
      installs: options.installs,
      progress: { ...begin, step: options.step ?? 0 },
      ready: options.ready ?? true
    })
  }

  /** Advances the time. Trainers that have sent a heartbeat send another. */
  pass(ms: number, nodes = this.nodes): CoordinatorEffect[] {
    const effects: CoordinatorEffect[] = []
    for (const end = this.now + ms; this.now < end; this.now += 100) {
      for (const node of nodes) {
        const known = this.state.trainers.get(`t-${node}`)
        if (known !== undefined) effects.push(...this.heartbeat(node, { generation: known.generation, paused: known.paused }))
      }
      effects.push(...this.step({ type: 'tick' }))
    }
    return effects
  }

  /** Delivers a report of a fault, after which all trainers are heard from. */
  report(event: CoordinatorEvent): CoordinatorEffect[] {
    for (const trainer of this.state.trainers.values()) trainer.seen = this.now
    return this.step(event)
  }

  decide(effect: CoordinatorEffect | undefined): void {
    if (effect?.type !== 'propose') throw new Error(`expected a proposal, got ${JSON.stringify(effect)}`)
    const group: GroupRecord = {
      job: 'j1',
      generation: effect.generation,
      members: effect.members,
      voters: effect.members.map(m => m.node),
      algorithm: 'allreduce',
      founders: effect.members.length,
      resume: { ...begin, hash: '', from: [] },
      forced: false,
      reason: effect.reason
    }
    this.step({ type: 'decided', group })
  }
}

/** The proposed generations. */
export const proposals = (effects: CoordinatorEffect[]) => effects.filter(e => e.type === 'propose')

/** Brings a job with one trainer per node to its first generation. */
export function running(nodes: string[], spec: Partial<JobSpec> = {}): World {
  const world = new World(nodes, spec)
  world.pass(2000)
  for (const node of nodes) world.heartbeat(node)
  world.view(() => false)
  world.pass(1000)
  world.decide(proposals(world.effects)[0])
  return world
}
