import type { Effect } from '../activation/index.ts'
import type { Address } from '../address.ts'
import type { TraceHeaders } from '../calls/index.ts'
import type { Payload } from '../payload.ts'
import type { FiredTimer } from '../state/index.ts'

/** The argument of the `init` notice that a new process receives. */
export interface SandboxInit {
  /** URL of the bundle. */
  bundle: string
  /** The limit on resident memory, in bytes. */
  memory: number
  env: Record<string, string>
  /** The names under which the bundle's actors are deployed; empty while `mesh deploy` loads it to learn them. */
  names: string[]
}

/** What a node offers to a sandbox process. The arguments are `unknown`, because the node checks each of them before it uses it. */
export interface SandboxNode {
  calls: Record<'give' | 'log' | 'call' | 'stream' | 'subscribe' | 'next' | 'end', (request: unknown) => unknown>
  notices: { ready(): void; yielded(): void; began(request: unknown): void; effect(request: unknown): void }
}

/** Asks the process to create an activation. Later requests refer to it by `id`. */
export interface OpenRequest {
  id: number
  defined: string
  address: Address
  epoch: number
  devices: readonly string[]
  kept: Uint8Array | undefined
  /** The names of the stored timers. */
  timers: string[]
}

export interface TurnRequest {
  id: number
  /** Identifies the turn in `cancel` and `give` requests. */
  turn: number
  method: string
  argument: Payload
  from: string
  caller: string | undefined
  chain: readonly string[]
  /** The remaining time in milliseconds. */
  deadline: number
  /** The handler's own time limit, if it has one. The process then sends a `began` notice. */
  executionMs?: number | undefined
  trace: TraceHeaders | undefined
  /** The id of the input stream that the node offers, if the call has one. */
  input: number | undefined
  /** Whether the caller expects a stream, whose items are sent as `give` requests. */
  streams: boolean
  timer?: FiredTimer | undefined
}

/** Sent as a notice: the process does not wait for a reply, and the node applies effects in the order sent. */
export interface EffectRequest {
  id: number
  effect: Effect
  /** The state changes since the previous patch. Only `changed` and `keep` effects carry one. */
  patch?: Uint8Array
}
