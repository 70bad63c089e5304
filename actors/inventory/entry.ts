// The forms in which an actor is listed, exported and imported. Commands load this file, so it must not import the rest of the runtime.
import { z } from 'zod'
import { InvalidParametersError, TooLargeError } from '../../common/index.ts'
import { parseAddress } from '../address.ts'
import {
  decodeFields,
  decodeState,
  decodeTimers,
  encodeState,
  encodeTimer,
  fieldsOf,
  MAX_ENCODED_STATE,
  MAX_TIMERS,
  splitTimers
} from '../state/index.ts'
import { decodeValue, encodeValue } from '../values.ts'

/** A fenced actor has an ownership `record` of its own or shares that of a `partition`. The state of a soft actor is in a node's `memory`. */
export type ActorStorage = 'record' | 'partition' | 'memory'

const storageSchema = z.enum(['record', 'partition', 'memory'])

export interface ListOptions {
  /** Selects the addresses that begin with this text, such as `counter/`. */
  prefix?: string | undefined
  /** Continues after this address. */
  after?: string | undefined
  /** The most actors to return, up to 10000. @default 1000 */
  limit?: number | undefined
  signal?: AbortSignal | undefined
}

/** A page of actors, ordered by the UTF-8 bytes of their addresses. */
export interface ActorPage {
  actors: { address: string; storage: ActorStorage }[]
  /** The value of `after` for the next page; null on the last one. */
  next: string | null
}

/** All that is stored of one actor. No schema or migration has been applied. */
export interface ExportedActor {
  /** `name/key` */
  address: string
  /** The version of the schema that wrote the state. */
  version: number
  /** It is absent if the actor has only timers or a run loop. */
  state?: unknown
  /** `due` is in milliseconds since 1970. An overdue timer fires soon after an import. */
  timers?: { name: string; call: string; due: number; argument?: unknown }[] | undefined
  /** How the actor was stored. With it, a fenced actor can be imported before its code is deployed. */
  storage?: ActorStorage | undefined
  /** Whether the actor has a run loop. An import starts the loop if the code is there, and otherwise the actor's first call does. */
  runs?: boolean | undefined
}

/** An {@link ExportedActor} whose state and timers are in their stored form. */
export interface ActorEntry {
  address: string
  storage?: ActorStorage | undefined
  runs: boolean
  bytes: Uint8Array
}

export interface ImportOptions {
  /** Overwrites the state and timers of actors that already have others. @default false */
  replace?: boolean | undefined
  signal?: AbortSignal | undefined
}

export interface ImportResult {
  /** The number of actors that were written. */
  written: number
  /** The number of actors that already had this state. */
  unchanged: number
  /** The addresses of the actors that already had another state, and have kept it. */
  kept: string[]
  /** The addresses that were skipped because no node has their code, and they are not known to be fenced. */
  withoutCode: string[]
}

export const entrySchema = z.object({
  address: z.string().max(512),
  storage: storageSchema.optional(),
  runs: z.boolean(),
  bytes: z.custom<Uint8Array>(value => value instanceof Uint8Array)
})

const timerSchema = z.strictObject({ name: z.string(), call: z.string(), due: z.number(), argument: z.unknown().optional() })
const exportedSchema = z.strictObject({
  address: z.string(),
  version: z.int().positive(),
  state: z.unknown().optional(),
  timers: z.array(timerSchema).max(MAX_TIMERS).optional(),
  storage: storageSchema.optional(),
  runs: z.boolean().optional()
})

/** @throws InvalidParametersError if the value is not an {@link ExportedActor}, TooLargeError */
export function encodeEntry(actor: unknown): ActorEntry {
  const { data, error } = exportedSchema.safeParse(actor)
  if (error !== undefined) {
    const { path, message } = error.issues[0]!
    throw new InvalidParametersError(`invalid actor, ${path.join('.') || 'fields'}: ${message}`)
  }
  const { address, version, storage, runs = false, timers = [] } = data
  parseAddress(address)
  const fields = data.state === undefined ? new Map<string, Uint8Array>() : fieldsOf(data.state)
  for (const { name, call, due, argument } of timers)
    fields.set(...encodeTimer(name, { due, method: call, argument: encodeValue(argument, 'argument of a timer') }))
  const bytes = encodeState({ version, fields })
  if (bytes.length > MAX_ENCODED_STATE) throw new TooLargeError(`the state and timers of ${address} exceed ${MAX_ENCODED_STATE} bytes`)
  return { address, storage, runs, bytes }
}

/** @throws MalformedError */
export function decodeEntry({ address, storage, runs, bytes }: ActorEntry): ExportedActor {
  const stored = decodeState(bytes)
  const { state, timers } = splitTimers(stored)
  const actor: ExportedActor = { address, version: stored.version }
  if (state !== undefined) actor.state = decodeFields(state).value
  actor.timers = decodeTimers(timers).map(([name, { method, due, argument }]) => {
    const value = decodeValue(argument, 'argument of a timer')
    return { name, call: method, due, ...(value !== undefined && { argument: value }) }
  })
  return { ...actor, storage, ...(runs && { runs }) }
}
