import { z } from 'zod'
import { MAX_TRAINERS } from '../../../../common/index.ts'
import type { JobEvent } from '../../service-types.ts'

/** A peer's text goes to terminals: without control characters. */
const text = z.string().transform(printable)
const id = z.string().max(256)
const count = z.number().int().nonnegative()
/** JSON has no NaN, and a loss that diverged is one. */
const figure = z
  .number()
  .nullable()
  .transform(value => value ?? Number.NaN)
const states = ['waiting', 'starting', 'running', 'paused', 'stopping', 'done', 'failed', 'stopped', 'skipped'] as const

/** A job's event as another node tells it. What a later release says besides is left as it is. */
const toldEvent = z.discriminatedUnion('type', [
  z.looseObject({
    type: z.literal('metrics'),
    job: id,
    trainer: id,
    rank: z.number().int(),
    step: count,
    epoch: count,
    samples: count,
    loss: figure,
    samplesPerSecond: figure,
    staleness: figure.optional(),
    bytesSent: z.number(),
    channels: z.record(id, z.number()).optional(),
    computeMs: figure,
    exchangeMs: figure,
    updateMs: figure.optional(),
    aheadMs: figure.optional(),
    time: z.number()
  }),
  z.looseObject({
    type: z.literal('evaluation'),
    job: id,
    epoch: count,
    step: count,
    accuracy: figure.optional(),
    loss: figure,
    worstLocalAccuracy: figure.optional()
  }),
  z.looseObject({ type: z.literal('generation'), job: id, generation: count, members: z.array(id).max(MAX_TRAINERS), reason: text }),
  z.looseObject({ type: z.literal('epoch'), job: id, epoch: count, committed: count, duplicated: count }),
  z.looseObject({ type: z.literal('paused'), job: id, missing: z.array(id).max(MAX_TRAINERS), message: text }),
  z.looseObject({ type: z.literal('resumed'), job: id }),
  z.looseObject({ type: z.literal('state'), job: id, state: z.enum(states), message: text.optional() }),
  z.looseObject({ type: z.literal('log'), level: z.enum(['debug', 'info', 'warn', 'error']), message: text, node: id }),
  z.looseObject({ type: z.literal('checkpoint'), job: id, step: count, name: id })
])

/** @returns undefined for what is no event that this release knows */
export function parseToldEvent(value: unknown): JobEvent | undefined {
  const parsed = toldEvent.safeParse(value)
  return parsed.success ? parsed.data : undefined
}

function printable(text: string): string {
  // biome-ignore lint/suspicious/noControlCharactersInRegex: they are what is taken out
  return text.replace(/[\x00-\x1f\x7f-\x9f]/g, ' ').slice(0, 4000)
}
