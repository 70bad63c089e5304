import { z } from 'zod'
import { MAX_TRAINERS } from '../../common/index.ts'
import type { JobEvent } from '../types.ts'

/** Text from a peer is printed to terminals, so its control characters are removed. */
const text = z.string().transform(printable)
const id = z.string().max(256)
const count = z.number().int().nonnegative()
/** JSON encodes NaN as null, and the loss of a diverged run is NaN. */
const metric = z
  .number()
  .nullable()
  .transform(value => value ?? Number.NaN)
/** Whoever shows its `text` must remove the control characters that are not colours. */
const printed = z.looseObject({
  device: id,
  rank: count.optional(),
  isMain: z.boolean(),
  text: z.string().max(4000).optional(),
  isTraceback: z.boolean().optional(),
  isUnfinished: z.boolean().optional(),
  omitted: z.object({ from: count, to: count }).optional()
})
const states = ['waiting', 'starting', 'running', 'paused', 'stopping', 'done', 'failed', 'stopped', 'skipped'] as const

/** A job event from another node. Unknown fields, which a later release may add, are preserved. */
const eventSchema = z.discriminatedUnion('type', [
  z.looseObject({
    type: z.literal('metrics'),
    job: id,
    trainer: id,
    node: id.optional(),
    rank: z.number().int(),
    step: count,
    epoch: count,
    samples: count,
    loss: metric,
    lr: metric.optional(),
    links: z.record(id, id).optional(),
    samplesPerSecond: metric,
    staleness: metric.optional(),
    bytesSent: z.number(),
    bytesToDevice: z.number().optional(),
    bytesFromDevice: z.number().optional(),
    channels: z.record(id, z.number()).optional(),
    computeMs: metric,
    exchangeMs: metric,
    updateMs: metric.optional(),
    dataWaitMs: metric.optional(),
    saveMs: metric.optional(),
    stage: count.optional(),
    stageWaitMs: metric.optional(),
    aheadMs: metric.optional(),
    share: count.optional(),
    lossScale: metric.optional(),
    skippedSteps: count.optional(),
    time: z.number()
  }),
  z.looseObject({
    type: z.literal('evaluation'),
    job: id,
    epoch: count,
    step: count,
    accuracy: metric.optional(),
    loss: metric,
    metrics: z.record(text, metric).optional(),
    worstLocalAccuracy: metric.optional()
  }),
  z.looseObject({ type: z.literal('values'), job: id, node: id.optional(), step: count, values: z.record(text, metric), time: z.number() }),
  z.looseObject({
    type: z.literal('generation'),
    job: id,
    generation: count,
    members: z.array(id).max(MAX_TRAINERS),
    slots: z.array(id).max(MAX_TRAINERS).optional(),
    reason: text,
    cause: z
      .looseObject({
        isStart: z.boolean(),
        isNewStage: z.boolean(),
        lost: count,
        released: count,
        joined: count,
        notes: z.array(text).max(16)
      })
      .optional()
  }),
  z.looseObject({ type: z.literal('epoch'), job: id, epoch: count, committed: count, duplicated: count }),
  z.looseObject({ type: z.literal('paused'), job: id, missing: z.array(id).max(MAX_TRAINERS), message: text }),
  z.looseObject({ type: z.literal('resumed'), job: id }),
  z.looseObject({ type: z.literal('state'), job: id, state: z.enum(states), message: text.optional() }),
  z.looseObject({
    type: z.literal('log'),
    level: z.enum(['debug', 'info', 'warn', 'error']),
    message: text,
    node: id,
    printed: printed.optional()
  }),
  z.looseObject({ type: z.literal('checkpoint'), job: id, step: count, name: id })
])

/** Validates an event from another node. Returns undefined if it is invalid or of a type that this release does not know. */
export function parseReceivedEvent(value: unknown): JobEvent | undefined {
  const parsed = eventSchema.safeParse(value)
  return parsed.success ? parsed.data : undefined
}

function printable(text: string): string {
  // biome-ignore lint/suspicious/noControlCharactersInRegex: the purpose is to remove them
  return text.replace(/[\x00-\x1f\x7f-\x9f]/g, ' ').slice(0, 4000)
}
