// Tells a mistake in a job from a fault of one host.
import type { StepError } from '../worker.ts'
import { awaitsState } from './heartbeats.ts'
import { holders, training } from './members.ts'
import type { CoordinatorState } from './state.ts'

/** A mistake usually shows on all hosts at once, and none should be blamed for it. */
const OTHER_HOSTS_MS = 1000

export type HostError = StepError & { node: string }

/** Records an error, which may be reported repeatedly, and decides what follows from it. */
export function judgeError(s: CoordinatorState, { node, step, mayBeLocal }: HostError, now: number): 'wait' | 'leave out' | 'fail' {
  const earlier = s.errors.get(node)
  const own = earlier?.step === step ? earlier : { step, at: now, isFirst: earlier === undefined }
  s.errors.set(node, own)
  if (s.synchronous && awaitsState(s, now)) return 'wait'
  const others = [...s.errors].filter(([other, error]) => other !== node && error.step === step)
  const failing = new Set([node, ...others.map(([other]) => other)])
  const healthy = (s.synchronous ? holders(s) : training(s)).filter(member => !failing.has(member.node))
  const hasWholeModel = new Set(healthy.map(member => member.part)).size >= (s.replica?.parts ?? 1)
  // Hosts that were left out before may be tried again at the same step, which says nothing about that step.
  const hasRecurred = own.isFirst && others.some(([, error]) => error.isFirst)
  if (!mayBeLocal || hasRecurred || !hasWholeModel) return 'fail'
  return now - own.at < OTHER_HOSTS_MS ? 'wait' : 'leave out'
}

/** Returns the nodes that have had an error at a step. */
export function nodesFailingAt({ errors }: CoordinatorState, step: number): string[] {
  return [...errors].flatMap(([node, error]) => (error.step === step ? [node] : []))
}
