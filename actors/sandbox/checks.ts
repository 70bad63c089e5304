import { z } from 'zod'
import { type ErrorDetails, MalformedError } from '../../common/index.ts'
import { MAX_EVENT_BYTES, MAX_TIMER_ARGUMENT_BYTES } from '../activation/index.ts'
import { address } from '../address.ts'
import { type CallTarget, MAX_CHAIN } from '../calls/index.ts'
import { isPayload, type Payload } from '../payload.ts'
import { MAX_PATH_LENGTH, MAX_UNKNOWN_PATHS } from '../state/index.ts'
import { MAX_VALUE } from '../values.ts'
import type { EffectRequest } from './messages.ts'

// Schemas for the messages from a sandbox process, which is not trusted.
const bytes = (limit: number) =>
  z.custom<Uint8Array>(value => value instanceof Uint8Array && value.byteLength <= limit, `expected at most ${limit} bytes`)
const value = bytes(MAX_VALUE)
const payload = z.custom<Payload>(
  given => isPayload(given) && (given instanceof Uint8Array ? given : given.body).byteLength <= MAX_VALUE,
  `expected at most ${MAX_VALUE} bytes`
)
/** The size of the state is checked when the patch is decoded. */
const patch = z.instanceof(Uint8Array).optional()
const id = z.number().int().nonnegative()
const text = z.string().max(600)
const target = z.object({ actor: text, key: text }).transform(({ actor, key }) => address(actor, key))
const trace = z.object({ traceparent: text, tracestate: text.optional() })
const ticket = z.object({ id: text, version: text, isIsolated: z.boolean(), waitMs: z.uint32() })
const execution = z.object({ ms: z.uint32(), attempt: z.literal('') })

/** Asks the node to make a call, open a stream or subscribe on behalf of an activation. */
const callSchema = z.object({
  id,
  to: z.object({ actor: text, key: text, node: text.optional(), map: ticket.optional(), execution: execution.optional() }),
  method: text,
  argument: payload,
  idempotent: z.boolean().optional(),
  /** Absent outside of turns. */
  chain: z.array(text).max(MAX_CHAIN).readonly().optional(),
  deadline: z.number(),
  /** The milliseconds that the calling turn has left. */
  turnDeadline: z.number(),
  trace: trace.optional(),
  /** The id of the input stream that the process offers, if the call has one. */
  input: id.optional()
})
export type CallRequest = Omit<z.infer<typeof callSchema>, 'to'> & { to: CallTarget }

const timer = z.object({ due: z.number().nonnegative(), method: text, argument: bytes(MAX_TIMER_ARGUMENT_BYTES) })

const effectSchema = z.object({
  id,
  patch,
  effect: z.discriminatedUnion('type', [
    z.object({ type: z.literal('emit'), event: text, value: bytes(MAX_EVENT_BYTES) }),
    z.object({ type: z.literal('timers'), changes: z.array(z.object({ name: text, timer: timer.optional() })) }),
    z.object({ type: z.literal('monitor'), target, linked: z.boolean() }),
    z.object({ type: z.literal('unmonitor'), target }),
    z.object({ type: z.literal('passivate') }),
    z.object({ type: z.literal('erase') }),
    z.object({ type: z.literal('next') }),
    z.object({ type: z.literal('changed') }),
    z.object({ type: z.literal('keep') })
  ])
})

/** One item of a streaming turn. A request without an item opens the stream. */
const giveSchema = z.object({ id, turn: id, item: value.optional() })
export type GiveRequest = z.infer<typeof giveSchema>

/** `id` is that of the activation that wrote the line, if it is known. */
const logSchema = z.object({ id: id.optional(), level: z.enum(['debug', 'info', 'warn', 'error']), text: z.string().max(2000) })
export type LogRequest = z.infer<typeof logSchema>

/** The result or error of a turn. Its state changes are sent before the reply. */
const replySchema = z.object({
  value: payload.optional(),
  // Truncate the message to the length that is sent to other nodes.
  error: z
    .object({
      name: z.string().max(100),
      message: z.string().transform(message => message.slice(0, 2000)),
      retryable: z.boolean(),
      // `fromWireError` checks them.
      details: z.custom<ErrorDetails>().optional()
    })
    .optional()
})
export type TurnReply = z.infer<typeof replySchema>

/** @throws InvalidParametersError if the name is invalid */
const actorName = text.transform(name => address(name, 'x').actor)

const count = z.number().int().positive().max(1e9)
/** The parts of a definition that a node needs without having the code. They are also stored in manifests and deployment records. */
export const traitsSchema = z.strictObject({
  methods: z.array(z.string().max(128)).max(512),
  fenced: z.boolean(),
  runs: z.boolean(),
  hasDown: z.boolean(),
  events: z.array(z.string().max(128)).max(512).optional(),
  needs: z
    .strictObject({
      devices: z.strictObject({ kind: z.enum(['gpu', 'cpu']), count: count.optional() }).optional(),
      memory: z.number().nonnegative().optional(),
      labels: z.record(z.string().max(128), z.string().max(256)).optional()
    })
    .optional(),
  placement: z.union([z.enum(['spread', 'pack', 'each-device']), z.strictObject({ near: z.union([actorName, target]) })]).optional(),
  replicas: count.max(15).optional(),
  restart: z
    .strictObject({ intensity: z.number().nonnegative(), window: z.number().nonnegative(), backoff: z.number().nonnegative() })
    .partial()
    .optional(),
  mailbox: count.optional(),
  reentrant: z.boolean().optional(),
  idle: z.number().nonnegative().optional(),
  /** The content ids of the ONNX models in its bundle. */
  models: z.array(z.string().max(128)).max(16).optional(),
  /** The version of the state schema. */
  state: count.optional(),
  /** It is set if the code is Python; see python/traits.ts. */
  python: z
    .strictObject({
      version: text,
      isClass: z.boolean(),
      fingerprint: text,
      requirements: z.array(text).max(200),
      memory: z.number().positive().optional()
    })
    .optional()
})
export type Traits = z.infer<typeof traitsSchema>

/** One kind of actor that a bundle defines. `defined` is the name that its code passes to `actor()`. */
const describedSchema = z.strictObject({ defined: text, traits: traitsSchema })
export type Described = z.infer<typeof describedSchema>

/** The resident memory of a process before its first actor and now, and the time that it has computed and existed. */
const loadSchema = z.object({ baseBytes: z.number(), bytes: z.number(), loopMs: z.number(), cpuMs: z.number(), elapsedMs: z.number() })
export type LoadReply = z.infer<typeof loadSchema>

const unknownPathsSchema = z.array(z.string().max(MAX_PATH_LENGTH)).max(MAX_UNKNOWN_PATHS)

function checker<T>(schema: z.ZodType<T>, what: string): (value: unknown) => T {
  return value => {
    const parsed = schema.safeParse(value)
    if (parsed.success) return parsed.data
    const [issue] = parsed.error.issues
    throw new MalformedError(`invalid ${what}, ${issue?.path.join('.')}: ${issue?.message}`)
  }
}

export const checkCall = checker(callSchema, 'call from a deployed actor')
export const checkEffect = checker<EffectRequest>(effectSchema, 'effect from a deployed actor')
export const checkGive = checker(giveSchema, 'stream item from a deployed actor')
export const checkLoad = checker(loadSchema, 'load of a deployed actor')
export const checkLog = checker(logSchema, 'log line from a deployed actor')
export const checkUnknownPaths = checker(unknownPathsSchema, 'list of unknown fields from a deployed actor')
export const checkReply = checker(replySchema, 'reply from a deployed actor')
export const checkDescribed = checker(z.array(describedSchema).min(1).max(64), 'actor definition in the bundle')
