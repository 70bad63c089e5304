import { z } from 'zod'
import { MalformedError } from '../../../common/index.ts'
import { type Effect, MAX_EVENT_BYTES, MAX_TIMER_ARGUMENT_BYTES } from '../activation/index.ts'
import { address } from '../address.ts'
import { MAX_CHAIN } from '../calls/index.ts'
import { MAX_PATH_LENGTH, MAX_UNKNOWN_PATHS } from '../state/index.ts'
import { MAX_VALUE } from '../values.ts'
import type { CallRequest, Described, EffectRequest, GiveRequest, LogRequest, TurnReply } from './messages.ts'

// Schemas for the messages from a sandbox process, which is not trusted.
const bytes = (limit: number) =>
  z.custom<Uint8Array>(value => value instanceof Uint8Array && value.byteLength <= limit, `expected at most ${limit} bytes`)
const value = bytes(MAX_VALUE)
/** The size of the state is checked when the patch is decoded. */
const patch = z.instanceof(Uint8Array).optional()
const id = z.number().int().nonnegative()
const text = z.string().max(600)
const target = z.object({ actor: text, key: text }).transform(({ actor, key }) => address(actor, key))
const trace = z.object({ traceparent: text, tracestate: text.optional() })

const callSchema = z.object({
  id,
  to: z.object({ actor: text, key: text, node: text.optional() }),
  method: text,
  argument: value,
  idempotent: z.boolean().optional(),
  chain: z.array(text).max(MAX_CHAIN).optional(),
  deadline: z.number(),
  trace: trace.optional(),
  input: id.optional()
})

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

const giveSchema = z.object({ id, turn: id, item: value.optional() })

const logSchema = z.object({ id: id.optional(), level: z.enum(['debug', 'info', 'warn', 'error']), text: z.string().max(2000) })

const replySchema = z.object({
  value: value.optional(),
  // Truncate the message to the length that is sent to other nodes.
  error: z
    .object({ name: z.string().max(100), message: z.string().transform(message => message.slice(0, 2000)), retryable: z.boolean() })
    .optional()
})

/** @throws InvalidParametersError if the name is invalid */
const actorName = text.transform(name => address(name, 'x').actor)

const count = z.number().int().positive().max(1e9)
/** Also validates the traits in manifests and deployment records. */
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
  placement: z.union([z.enum(['spread', 'pack']), z.strictObject({ near: z.union([actorName, target]) })]).optional(),
  replicas: count.max(15).optional(),
  restart: z
    .strictObject({ intensity: z.number().nonnegative(), window: z.number().nonnegative(), backoff: z.number().nonnegative() })
    .partial()
    .optional(),
  mailbox: count.optional(),
  reentrant: z.boolean().optional(),
  idle: z.number().nonnegative().optional(),
  state: count.optional()
})
const describedSchema = z
  .array(z.strictObject({ defined: text, traits: traitsSchema }))
  .min(1)
  .max(64)

const unknownPathsSchema = z.array(z.string().max(MAX_PATH_LENGTH)).max(MAX_UNKNOWN_PATHS)

function checked<T>(schema: z.ZodType<unknown>, value: unknown, what: string): T {
  const parsed = schema.safeParse(value)
  if (parsed.success) return parsed.data as T
  const [issue] = parsed.error.issues
  throw new MalformedError(`${what}, ${issue?.path.join('.')}: ${issue?.message}`)
}

export const checkCall = (value: unknown) => checked<CallRequest>(callSchema, value, 'invalid call from a deployed actor')
export const checkEffect = (value: unknown) =>
  checked<EffectRequest & { effect: Effect }>(effectSchema, value, 'invalid effect from a deployed actor')
export const checkGive = (value: unknown) => checked<GiveRequest>(giveSchema, value, 'invalid stream item from a deployed actor')
export const checkLog = (value: unknown) => checked<LogRequest>(logSchema, value, 'invalid log line from a deployed actor')
export const checkUnknownPaths = (value: unknown): string[] =>
  checked(unknownPathsSchema, value, 'invalid list of unknown fields from a deployed actor')
export const checkReply = (value: unknown) => checked<TurnReply>(replySchema, value, 'invalid reply from a deployed actor')
export const checkDescribed = (value: unknown) => checked<Described[]>(describedSchema, value, 'invalid actor definition in the bundle')
