// Lets a node be one worker of a strategy. Under a synchronous strategy with `--worker node`, each trainer reports its metrics with its
// node's loss, and a node that loses its leader loses only a codec's residual.
import type { Env } from '../../../common/index.ts'
import { InvalidParametersError } from '../../../common/index.ts'
import { overChannels } from '../../collectives/runner.ts'
import { workersOf } from '../../exchange/members.ts'
import type { Arena, ExchangeStrategy, Group, GroupLayout, Range, StrategyEffect, StrategyEvent } from '../../exchange/strategy.ts'

/** The most local steps in a round, each of which has a sample count. */
const MAX_COUNTS = 1_000_000
/** The arenas of which a follower may need a copy. */
const COPIED = ['gradients', 'parameters', 'optimizer', 'state'] as const
type Copied = (typeof COPIED)[number]

/** What the leader's strategy has done in a step. */
interface StepResult {
  /** The `scale` of its `apply`. */
  scale: number
  commits: boolean
  /** The number of sample counts that belong to the commit. */
  counts: number
  /** The arenas that follow as transfers. */
  arenas: Copied[]
}

/** A trainer's part in one generation. */
interface Session {
  group: Group
  leader: string
  /** The node's other trainers, if this one is the leader. */
  followers: string[]
  lengths: Record<Copied, number>
  /** Where the sample counts of a commit are kept. Its length is 0 if the strategy has none. */
  counts: Range
  /** The latest step whose gradients have arrived, and whether its result has yet to be passed on. */
  step: number
  isOpen: boolean
  /** The leader collects it during a step. */
  result: StepResult
  /** The results that a follower has yet to use. A leader that takes over a round repeats its steps without waiting for the followers. */
  received: StepResult[]
  /** The gradients that the leader has applied. */
  applied: Range
  /** The transfers between the leader and its followers that are in progress. */
  transfers: Set<string>
  /** The events that the leader's strategy gets once its arenas are no longer being sent. */
  held: StrategyEvent[]
}

export interface NodeWorkersState {
  /** The state of the wrapped strategy. */
  inner: unknown
  session?: Session | undefined
}

/**
 * Makes each node one rank of a synchronous strategy. The trainers of a node must have summed their gradients before the event
 * `gradients`. Only the node's first trainer, its leader, runs the strategy, in a group of all leaders. Before its next step, it sends the
 * others what the strategy has written, so that all hold the same state at each commit and any of them can replace it.
 *
 * - With `rounds`, a follower applies the node's sum at once. It receives straight into its arenas, which a freeze rolls back.
 * - Otherwise it waits for the gradients that the leader has applied. Parameters and state wait in arena `landing` until all has arrived.
 */
export function withNodeWorkers(strategy: ExchangeStrategy<any>): ExchangeStrategy<NodeWorkersState> {
  const inner = overChannels(strategy)
  const { rounds = false } = inner

  function begin(state: NodeWorkersState, group: Group, step: number, env: Env): StrategyEffect[] {
    const [leader, ...others] = mates(group, group.self)
    const leads = leader === group.self
    const sizes = inner.arenas(state.inner, amongLeaders(group))
    const lengths = { gradients: group.size + group.tail, parameters: group.size, optimizer: group.optimizer, state: sizes.state }
    const session: Session = {
      group,
      leader,
      followers: leads ? others : [],
      lengths,
      counts: { arena: 'outgoing', offset: leads ? sizes.outgoing : 0, length: 0 },
      step,
      isOpen: false,
      result: emptyResult(),
      received: [],
      applied: { arena: 'gradients', offset: 0, length: lengths.gradients },
      transfers: new Set(),
      held: []
    }
    state.session = session
    if (!leads) return [nextStep(session)]
    const leaders = amongLeaders(group)
    const rank = leaders.members.findIndex(member => member.trainer === leader)
    return lead(state.inner, session, { type: 'group', group: { ...group, ...leaders, rank }, step }, env)
  }

  function lead(own: unknown, session: Session, event: StrategyEvent, env: Env): StrategyEffect[] {
    if (session.followers.length === 0) return inner.step(own, event, env)
    if (event.type === 'sent' && session.transfers.delete(event.id)) {
      if (session.transfers.size > 0) return []
      return [nextStep(session), ...session.held.splice(0).flatMap(held => lead(own, session, held, env))]
    }
    if (session.transfers.size > 0) {
      session.held.push(event)
      return []
    }
    if (event.type === 'gradients') Object.assign(session, { step: event.step, isOpen: true })
    const effects = inner.step(own, event, env).flatMap(effect => record(own, session, effect))
    if (!session.isOpen || !effects.some(effect => effect.type === 'compute')) return effects
    return [...effects.filter(effect => effect.type !== 'compute'), ...sendResult(session)]
  }

  /** Notes what an effect of the leader's strategy means for the followers, and returns the effects to run in its place. */
  function record(own: unknown, session: Session, effect: StrategyEffect): StrategyEffect[] {
    const { result } = session
    const writes = (arena: Arena) => isCopied(arena) && !result.arenas.includes(arena) && result.arenas.push(arena)
    if ('into' in effect) writes(effect.into.arena)
    if (effect.type === 'apply') {
      result.scale = effect.scale ?? 1
      session.applied = effect.from ?? { ...session.applied, arena: 'gradients', offset: 0 }
      const isNodeSum = result.scale === 1 && effect.from === undefined && !result.arenas.includes('gradients')
      if (!rounds) writes('gradients')
      else if (!isNodeSum) writes('parameters')
    }
    if (effect.type !== 'commit') return [effect]
    result.commits = true
    writes('parameters')
    writes('state')
    const counts = inner.counts?.(own)
    if (counts === undefined) return [effect]
    result.counts = session.counts.length = counts.length
    return [{ type: 'copy', into: { ...session.counts }, from: counts }, effect]
  }

  function sendResult(session: Session): StrategyEffect[] {
    const { result } = session
    if (!rounds && result.arenas.includes('optimizer')) {
      throw new InvalidParametersError(`${inner.name} writes the optimizer's state but has no rounds, so it cannot use --worker node`)
    }
    // With rounds, the followers have their gradients, and need the strategy's state only at a commit.
    const isNeeded = (arena: Copied) => !rounds || (arena !== 'gradients' && (arena !== 'state' || result.commits))
    result.arenas = result.arenas.filter(arena => isNeeded(arena) && session.lengths[arena] > 0)
    const ranges = rangesOf(session, result, arena => (arena === 'gradients' ? session.applied : whole(session, arena)))
    const effects: StrategyEffect[] = []
    for (const to of session.followers) {
      effects.push({ type: 'message', to, body: encodeResult(result) })
      for (const [name, range] of ranges) effects.push({ type: 'send', id: startTransfer(session, name, to), to, range })
    }
    Object.assign(session, { isOpen: false, result: emptyResult() })
    return ranges.length > 0 ? effects : [...effects, nextStep(session)]
  }

  function follow(session: Session, event: StrategyEvent): StrategyEffect[] {
    const effects: StrategyEffect[] = []
    if (event.type === 'gradients') {
      Object.assign(session, { step: event.step, isOpen: true })
      if (rounds) effects.push({ type: 'apply', step: event.step })
    } else if (event.type === 'message' && event.from === session.leader) session.received.push(decodeResult(event.body))
    else if (event.type !== 'landed' || !session.transfers.delete(event.id)) return effects
    const { group, leader: from } = session
    const [result] = session.received
    if (!session.isOpen || result === undefined || session.transfers.size > 0) return effects
    if (event.type !== 'landed') {
      session.counts.length = result.counts
      for (const [name, into] of rangesOf(session, result, arena => landingOf(session, arena)))
        effects.push({ type: 'receive', id: startTransfer(session, name, group.self), from, into })
    }
    if (session.transfers.size > 0) return effects
    if (!rounds) {
      effects.push({ type: 'apply', step: session.step, scale: result.scale })
      for (const arena of result.arenas)
        if (arena !== 'gradients') effects.push({ type: 'copy', into: whole(session, arena), from: landingOf(session, arena) })
    }
    if (result.commits) effects.push({ type: 'commit', step: session.step })
    session.isOpen = false
    session.received.shift()
    return [...effects, nextStep(session)]
  }

  function landingOf(session: Session, arena: Copied): Range {
    if (rounds || arena === 'gradients') return whole(session, arena)
    return { arena: 'landing', offset: arena === 'state' ? session.group.size : 0, length: session.lengths[arena] }
  }

  return {
    ...inner,
    stages: undefined,
    acceptsBuckets: undefined,
    backups: undefined,
    localSteps: undefined,
    roundEnd: inner.roundEnd && ((state, committed) => inner.roundEnd!(state.inner, committed)),
    create: options => ({ inner: inner.create(options) }),
    restore: (options, saved) => ({ inner: inner.restore(options, saved) }),
    checkpoint: state => inner.checkpoint(state.inner),

    arenas(state, group: GroupLayout & Partial<Pick<Group, 'self'>>) {
      const sizes = inner.arenas(state.inner, amongLeaders(group))
      const counts = group.counts ? MAX_COUNTS : 0
      const follows = group.self !== undefined && mates(group, group.self)[0] !== group.self
      if (follows) return { outgoing: counts, landing: rounds ? 0 : group.size + sizes.state, state: sizes.state }
      return { ...sizes, outgoing: sizes.outgoing + counts }
    },

    counts({ inner: own, session }) {
      if (session === undefined || session.leader === session.group.self) return inner.counts?.(own)
      return session.counts.length > 0 ? session.counts : undefined
    },

    step(state, event, env) {
      if (event.type === 'group') return begin(state, event.group, event.step, env)
      const { session } = state
      if (session === undefined) return []
      const leads = session.leader === session.group.self
      if (event.type !== 'freeze') return leads ? lead(state.inner, session, event, env) : follow(session, event)
      state.session = undefined
      return leads ? inner.step(state.inner, event, env) : []
    },

    settled({ inner: own, session }) {
      if (session === undefined) return true
      return !session.isOpen && session.transfers.size === 0 && (session.leader !== session.group.self || inner.settled(own))
    }
  }
}

/** Whether a follower's arenas are being overwritten with its leader's. */
export function isCopyingFromLeader({ session }: NodeWorkersState): boolean {
  return session !== undefined && session.leader !== session.group.self && session.transfers.size > 0
}

const isCopied = (arena: Arena): arena is Copied => (COPIED as readonly Arena[]).includes(arena)
const emptyResult = (): StepResult => ({ scale: 1, commits: false, counts: 0, arenas: [] })
const whole = ({ lengths }: Session, arena: Copied): Range => ({ arena, offset: 0, length: lengths[arena] })
const nextStep = ({ group, step }: Session): StrategyEffect => ({ type: 'compute', generation: group.generation, step: step + 1 })

/** Returns the trainers of a trainer's node, the leader first. */
function mates({ members }: GroupLayout, trainer: string): string[] {
  return workersOf(members)
    .map(worker => worker.map(member => member.trainer))
    .find(names => names.includes(trainer))!
}

function amongLeaders(group: GroupLayout): GroupLayout {
  return { ...group, members: workersOf(group.members).map(([leader]) => leader) }
}

/** Returns the transfers of a result, each with its name. */
function rangesOf(session: Session, { arenas, counts }: StepResult, rangeOf: (arena: Copied) => Range): [string, Range][] {
  const ranges = arenas.map((arena): [string, Range] => [arena, rangeOf(arena)])
  return counts > 0 ? [...ranges, ['counts', { ...session.counts }]] : ranges
}

function startTransfer(session: Session, name: string, follower: string): string {
  const rank = session.group.members.findIndex(member => member.trainer === follower)
  const id = `node.${session.step}.${name}.${rank}`
  session.transfers.add(id)
  return id
}

function encodeResult({ scale, commits, counts, arenas }: StepResult): Uint8Array {
  return new Uint8Array(Float64Array.of(scale, Number(commits), counts, ...arenas.map(arena => COPIED.indexOf(arena))).buffer)
}

function decodeResult(body: Uint8Array): StepResult {
  // The copy is aligned for float64.
  const [scale, commits, counts, ...arenas] = new Float64Array(new Uint8Array(body).buffer)
  return { scale, commits: commits === 1, counts, arenas: arenas.flatMap(index => COPIED[index] ?? []) }
}
