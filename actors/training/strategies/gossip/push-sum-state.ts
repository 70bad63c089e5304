import type { Env } from '../../../../common/index.ts'
import type { Range } from '../strategy.ts'
import { type GraphName, neighboursOf, roundsOf, type ScheduleName } from './topology.ts'

/** The settings that distinguish the push-sum strategies. */
export interface GossipRule {
  /** Whether stale shares are discounted. */
  discount: boolean
  /** The probability of sending a share after a local step. */
  probability: number
  /** The graph from which the receiver is drawn. `bandwidth` draws from all peers, in proportion to the speed of earlier transfers. */
  graph: GraphName | 'bandwidth'
  /** Present if shares are sent in rounds, to one peer per round and in lockstep with the other trainers. */
  push?: { schedule: ScheduleName; every: number; overlap: boolean; patience: number }
}

/** A share that has been sent but not acknowledged. */
export interface PendingShare {
  share: number
  attempt: number
  to: string
  weight: number
  clock: number
  mean: number
  since: number
  /** Whether the executor is still running the transfer. */
  sending: boolean
}

/** A share that has been offered to this trainer and has not arrived yet. */
export interface IncomingShare {
  share: number
  attempt: number
  weight: number
  clock: number
  mean: number
  /** Its receive slot. It is undefined until a receive is posted. */
  slot?: number
}

export interface GossipState {
  rule: GossipRule
  self: string
  job: string
  slots: number
  size: number
  generation: number
  /** The number of local steps applied. */
  step: number
  /** The push-sum weight w. It is 0 before a joining trainer gets its first share and after a leaving trainer has sent its last. */
  weight: number
  /** This trainer's estimate of the average weight of the live trainers. The total starts at 1 and falls with each failure. */
  mean: number
  /** The Lamport clock a. It increases by 1 per local step and takes the maximum on a merge. */
  clock: number
  phase: 'new' | 'joining' | 'training' | 'leaving' | 'left' | 'frozen'
  /** The other live trainers, sorted. Before the first `peers` event, these are the initial members. */
  neighbours: string[]
  informed: boolean
  nextShare: number
  pending?: PendingShare
  /** The shares whose weight was taken back. A peer that acknowledges one of them must give up that weight. */
  takenBack: Set<number>
  incoming: Map<string, IncomingShare>
  free: number[]
  /** The last merged share of each sender. If it is offered again, it is only acknowledged again. */
  merged: Map<string, number>
  /** Merged shares that their sender may still take back. Their weight counts here, but is not passed on while the sender seems alive. */
  unconfirmed: Map<string, { share: number; weight: number }>
  /** Weight that was passed on before its sender, presumed dead, returned and took it back. It is repaid from incoming weight. */
  debt: number
  /** Joining trainers that asked for a share and are waiting for the pending one to resolve. */
  joiners: Set<string>
  /** The neighbours that refused this leaving trainer's weight. */
  refused: Set<string>
  /** The speed of the last transfer to each peer, in floats per millisecond. */
  speeds: Map<string, number>
  /** The state of the strategies that send in rounds; see push-sum-rounds.ts. */
  rounds: PushSumRounds
}

export interface PushSumRounds {
  /** The last round in which this trainer sent its share. */
  round: number
  /** What the next computation waits for: `send` if a share is due, `answer` if it is sent and the incoming share is still missing. */
  waiting: 'send' | 'answer' | undefined
  /** Present if gradients arrived while `waiting` was set. */
  ready: { rate: number } | undefined
  /** The round of the last merged share, by sender. A trainer that is not listed is not waited for. */
  heard: Map<string, number>
  /** The last round in which the membership changed. No share of that round is waited for. */
  waived: number
  /** Whether training is over, so that no new round starts. */
  over: boolean
  /** The number of shares merged since the parameters were read for the current gradients. It is undefined while idle. */
  staleness: number | undefined
}

export const parameters = ({ size }: GossipState): Range => ({ arena: 'parameters', offset: 0, length: size })
export const outgoing = ({ size }: GossipState): Range => ({ arena: 'outgoing', offset: 0, length: size })

/** The transfer id of a share. It includes the sender's name, so that a receiver cannot confuse the shares of two senders. */
const idOf = (from: string, { share, attempt }: { share: number; attempt: number }) => `s${share}.${attempt}.${from}`
export const pendingId = (state: GossipState, pending: PendingShare) => idOf(state.self, pending)
export const incomingId = (from: string, incoming: IncomingShare) => idOf(from, incoming)

/** The weight that may be passed on: everything except what a live sender may still take back. */
export function sendableWeight({ weight, unconfirmed, neighbours }: GossipState): number {
  let locked = 0
  for (const name of neighbours) locked += unconfirmed.get(name)?.weight ?? 0
  return Math.max(0, weight - locked)
}

/** Draws the receiver of the next share. */
export function receiver(state: GossipState, env: Env): string | undefined {
  const { rule, neighbours, self, job, speeds } = state
  if (rule.graph === 'complete') return pick(neighbours, env)
  if (rule.graph !== 'bandwidth') return pick(neighboursOf(rule.graph, [...neighbours, self].sort(), self, job), env)
  // An untried peer counts as the fastest, so that every peer gets tried.
  const fastest = Math.max(1e-9, ...speeds.values())
  const weights = neighbours.map(name => Math.max(speeds.get(name) ?? fastest, fastest / 100))
  let left = env.random.float() * weights.reduce((sum, w) => sum + w, 0)
  const chosen = weights.findIndex(w => {
    left -= w
    return left < 0
  })
  return neighbours.at(chosen)
}

/** Returns a random element of `names`, or undefined if it is empty. */
export function pick(names: readonly string[], env: Env): string | undefined {
  return names.length === 0 ? undefined : names[env.random.int(names.length)]
}

/** The timestamp of a new share: the current round if the strategy has rounds, and the Lamport clock otherwise. */
export function clockOf({ rule, rounds, clock }: GossipState): number {
  return rule.push === undefined ? clock : rounds.round
}

/** Whether a share belongs to a later round and must wait. If it were merged now, it would leak into this trainer's earlier share. */
export function tooEarly({ rule, rounds, phase }: GossipState, round: number): boolean {
  return rule.push !== undefined && phase === 'training' && !rounds.over && round > rounds.round
}

export function recordPeerRound(state: GossipState, from: string, round: number): void {
  const { rounds, rule, neighbours } = state
  rounds.heard.set(from, Math.max(round, rounds.heard.get(from) ?? 0))
  // A joining trainer, or one that has fallen behind, skips to the round that the others are in.
  const lead = roundsOf(rule.push!.schedule, neighbours.length + 1)
  if (state.phase === 'joining' || round > rounds.round + lead + 1) Object.assign(rounds, { round, waived: round })
}
