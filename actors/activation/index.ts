/**
 * @packageDocumentation
 *
 * Runs actors on this node. An activation holds an actor's mailbox, turns, code and state, from the first call until the actor is
 * passivated or crashes.
 *
 * @example
 * const activation = activations.activate(address('counter', 'a'), kindOf(definition, true), 0)
 * await activation.call({ method: 'add', argument: 2, from: self, deadline: 1000, reply: 'as-is' })
 */
export type { IncomingCall } from '../calls/index.ts'
export type { Activation } from './activation.ts'
export type { Behaviour, Durable } from './activation-types.ts'
export { Activations, DEFAULT_IDLE_MS, type Kind, kindOf, type MeasuredProcess, type RuntimeContext } from './activations.ts'
export { type Effect, MAX_EVENT_BYTES, MAX_TIMER_ARGUMENT_BYTES } from './context.ts'
export { Instance, type InstanceServices, noInput } from './instance.ts'
export { activationOf, type HostedActor, host } from './local.ts'
export {
  createSupervision,
  defaultRestart,
  type RestartPolicy,
  type SupervisionEffect,
  type SupervisionEvent,
  supervisionStep
} from './supervision-core.ts'
export type { TurnInput } from './turn.ts'
export { waitForShutdown } from './wait-for-shutdown.ts'
