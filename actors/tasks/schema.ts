import { z } from 'zod'
import type { WireError } from '../../common/index.ts'

const bytes = z.custom<Uint8Array>(value => value instanceof Uint8Array)
const amount = z.number().nonnegative()

export const requestSchema = z.object({
  to: z.object({ actor: z.string(), key: z.string() }),
  method: z.string().max(128).regex(/^[^$]/, 'expected the name of a method, which does not begin with $'),
  argument: bytes,
  idempotent: z.boolean(),
  policy: z.object({ max: amount, delay: amount, backoff: amount, maxDelay: amount }),
  deadline: z
    .number()
    .positive()
    .max(2 ** 31 - 1),
  keep: amount
})
export type TaskRequest = z.infer<typeof requestSchema>

/** The options that a failed task gets for its new start. `token` tells a repeated request from a further one. */
export const retrySchema = requestSchema.pick({ idempotent: true, policy: true, deadline: true }).partial().extend({ token: z.uuid() })

/** One execution of a task's call, and the node that waits for its reply. */
export const attemptSchema = z.object({ node: z.string(), id: z.string() })
export type Attempt = z.infer<typeof attemptSchema>

const error = z.custom<WireError>(value => typeof value === 'object' && value !== null)

/** A call that was `refused` was not executed, one that was `lost` may have been, and one that has `failed` was. */
export const outcomeSchema = z.union([
  z.object({ kind: z.literal('done'), value: bytes }),
  z.object({ kind: z.enum(['refused', 'lost', 'failed', 'cancelled']), error })
])
export type Outcome = z.infer<typeof outcomeSchema>

export const stateSchema = z.object({
  request: requestSchema.optional(),
  /** Set while the call is in flight. */
  attempt: attemptSchema.optional(),
  /** Set once the task has finished. */
  outcome: outcomeSchema.optional(),
  /** How many attempts have ended in each way. It also has the token of the latest retry. */
  counts: z.record(z.string(), amount).default({}),
  /** When the first of the latest run of refusals came, in milliseconds since 1970. */
  refusedSince: z.number().optional()
})
export type TaskState = z.infer<typeof stateSchema>
