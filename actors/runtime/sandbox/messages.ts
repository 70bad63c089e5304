import type { WireError } from '../../../common/index.ts'
import type { Effect, RestartPolicy } from '../activation/index.ts'
import type { Address } from '../address.ts'
import type { TraceHeaders } from '../calls/index.ts'
import type { Needs } from '../definition.ts'

/** What of a definition a node must know that has not its code: where it may live, how its calls wait. Travels in manifests. */
export interface Traits {
  methods: string[]
  fenced: boolean
  runs: boolean
  hasDown: boolean
  /** What can be subscribed to; nothing when absent. */
  events?: string[]
  needs?: Needs
  placement?: 'spread' | 'pack' | { near: string | Address }
  replicas?: number
  restart?: Partial<RestartPolicy>
  mailbox?: number
  reentrant?: boolean
  idle?: number
  /** Version of the kept state's shape. */
  state?: number
}

/** One kind of actor that a bundle defines. */
export interface Described {
  /** As its code calls it. */
  defined: string
  traits: Traits
}

/** Tells a process what it is for. */
export interface SandboxInit {
  /** URL of the bundle. */
  bundle: string
  network: boolean
  /** The names under which the bundle's actors are deployed; empty while `mesh deploy` loads it to learn them. */
  names: string[]
}

/** What a node asks of the process, by method. Activations have numbers. */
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
  /** Of this turn, for a `cancel`. */
  turn: number
  method: string
  argument: Uint8Array
  from: string
  caller: string | undefined
  chain: readonly string[]
  /** Milliseconds. */
  deadline: number
  trace: TraceHeaders | undefined
  /** Number of an offer of the node's, for a method that reads a stream. */
  input: number | undefined
  /** The caller reads a stream, which comes by `give`. */
  streams: boolean
}

/** What became of a turn: a value, or an error. What it changed was told before. */
export interface TurnReply {
  value?: Uint8Array
  error?: WireError
}

/** An item of the stream of a turn. Without one the stream begins. */
export interface GiveRequest {
  id: number
  turn: number
  item?: Uint8Array | undefined
}

/** What the process asks of its node. */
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
  /** Number of an offer of the process's. */
  input?: number
}

/** A notice: whoever asks does not wait for it, and what is asked for first is done first. */
export interface EffectRequest {
  id: number
  effect: Effect
  /** What was changed since the last one, with `changed` and `keep`. */
  patch: Uint8Array | undefined
}

export interface LogRequest {
  /** Of an activation, where it is known whose line it is. */
  id: number | undefined
  level: 'debug' | 'info' | 'warn' | 'error'
  text: string
}
