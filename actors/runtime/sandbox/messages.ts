import type { WireError } from '../../../common/index.ts'
import type { Effect, RestartPolicy } from '../activation/index.ts'
import type { Address } from '../address.ts'
import type { TraceHeaders } from '../calls/index.ts'
import type { Needs } from '../definition.ts'

/** The parts of a definition that a node needs without having the code, such as placement and mailbox size. Stored in manifests. */
export interface Traits {
  methods: string[]
  fenced: boolean
  runs: boolean
  hasDown: boolean
  /** The names of the events that can be subscribed to. Absent if there are none. */
  events?: string[]
  needs?: Needs
  placement?: 'spread' | 'pack' | { near: string | Address }
  replicas?: number
  restart?: Partial<RestartPolicy>
  mailbox?: number
  reentrant?: boolean
  idle?: number
  /** The version of the state schema. */
  state?: number
}

/** One kind of actor that a bundle defines. */
export interface Described {
  /** The name that its code passes to `actor()`. */
  defined: string
  traits: Traits
}

/** The argument of the `init` notice that a new process receives. */
export interface SandboxInit {
  /** URL of the bundle. */
  bundle: string
  network: boolean
  /** The names under which the bundle's actors are deployed; empty while `mesh deploy` loads it to learn them. */
  names: string[]
}

/** What a node offers to a sandbox process. The arguments are `unknown`, because the node checks each of them before it uses it. */
export interface SandboxNode {
  calls: Record<'give' | 'log' | 'call' | 'stream' | 'subscribe' | 'next' | 'end', (request: unknown) => unknown>
  notices: { ready(): void; effect(request: unknown): void }
}

/** Asks the process to create an activation. Later requests refer to it by `id`. */
export interface OpenRequest {
  id: number
  defined: string
  address: Address
  epoch: number
  devices: readonly string[]
  kept: Uint8Array | undefined
}

export interface TurnRequest {
  id: number
  /** Identifies the turn in `cancel` and `give` requests. */
  turn: number
  method: string
  argument: Uint8Array
  from: string
  caller: string | undefined
  chain: readonly string[]
  /** The remaining time in milliseconds. */
  deadline: number
  trace: TraceHeaders | undefined
  /** The id of the input stream that the node offers, if the call has one. */
  input: number | undefined
  /** Whether the caller expects a stream, whose items are sent as `give` requests. */
  streams: boolean
}

/** The result or error of a turn. Its state changes are sent before the reply. */
export interface TurnReply {
  value?: Uint8Array
  error?: WireError
}

/** One item of a streaming turn. A request without an item opens the stream. */
export interface GiveRequest {
  id: number
  turn: number
  item?: Uint8Array | undefined
}

/** Asks the node to make a call, open a stream or subscribe on behalf of an activation. */
export interface CallRequest {
  id: number
  to: Address & { node?: string }
  method: string
  argument: Uint8Array
  idempotent?: boolean
  /** Absent outside of turns. */
  chain?: readonly string[]
  deadline: number
  trace?: TraceHeaders
  /** The id of the input stream that the process offers, if the call has one. */
  input?: number
}

/** Sent as a notice: the process does not wait for a reply, and the node applies effects in the order sent. */
export interface EffectRequest {
  id: number
  effect: Effect
  /** The state changes since the previous patch. Only `changed` and `keep` effects carry one. */
  patch: Uint8Array | undefined
}

export interface LogRequest {
  /** The id of the activation that wrote the line, if it is known. */
  id: number | undefined
  level: 'debug' | 'info' | 'warn' | 'error'
  text: string
}
