// What a trainer tells about its steps. The node that reads a job's events combines the reports of all trainers into a verdict.
import { z } from 'zod'

export const REPORT_FORMAT = 1

const amount = z.number().nonnegative()
const count = z.int().positive()

/** The settings that the job could change. */
const choicesSchema = z.object({
  isScript: z.boolean(),
  /** The stage of a script that trains more than once. */
  stage: amount.optional(),
  /** Whether the trainers wait for each other in every step, only to average, or never. */
  meets: z.enum(['steps', 'rounds', 'never']),
  /** Whether a step has the same samples on any number of trainers. */
  hasGlobalBatch: z.boolean(),
  minTrainers: count,
  /** Whether that minimum must stay, and the flags that the verdict advises are applied without asking. */
  isTrial: z.boolean(),
  /** It is present if the job is balanced or could be. */
  balance: z.object({ isOn: z.boolean(), count, least: count }).optional(),
  /** The number of values that the trainers exchange. */
  values: amount,
  /** The bytes that a trainer would send in a step with each codec that the job accepts, the most exact one first. */
  codecs: z.array(z.object({ name: z.enum(['bf16', 'int8']), bytes: amount })).max(2),
  /** The most local steps between two averaging rounds, if the job could use `local-sgd`. */
  maxInterval: count.optional()
})

/** `samples`, `bytes` and the times are means per step, since the trainer's group has warmed up. */
export const reportSchema = z.object({
  format: z.literal(REPORT_FORMAT),
  trainer: z.string().max(256),
  /** A name for the present set of trainers, and their number. */
  group: z.string().max(64),
  size: count,
  isMain: z.boolean(),
  isLast: z.boolean(),
  /** Whether it covers so few steps that it counts only if no better one follows. */
  isEarly: z.boolean(),
  /** Whether the trainers have yet to average for the first time, so that the cost of that is unknown. */
  awaitsRound: z.boolean(),
  steps: count,
  samples: amount,
  bytes: amount,
  stepMs: z.number().positive(),
  dataWaitMs: amount,
  computeMs: amount,
  saveMs: amount,
  /** It includes waiting for other trainers. */
  exchangeMs: amount,
  /** The exchange in the steps in which this trainer has waited least. */
  leastExchangeMs: amount,
  /** How long the exchange runs during the backward pass, and the fraction of the gradients that is ready only at the end of that. */
  aheadMs: amount,
  lastBucket: z.number().positive().max(1),
  /** What the whole job has trained since this trainer has warmed up, in all of its groups. */
  lifetime: z.object({ samples: z.number(), ms: amount }),
  choices: choicesSchema,

  /** The fraction of a pass that does not depend on its samples, if the trainer has timed two sizes. */
  fixedShare: amount.max(1).optional(),
  /** The time of a script's own code, the samples of its passes, and those of the batches from which they were cut. */
  script: z.object({ passMs: amount, betweenMs: amount, samples: amount, uncutSamples: amount }).optional(),
  /** If the trainer sorts its samples by length: the time that one of them would take in a whole batch, with its padding. */
  paddedSampleMs: amount.optional(),
  /** When the trainer has started, in milliseconds since 1970, and the job's samples after its first step and after its latest. */
  span: z.object({ started: amount, firstSamples: amount, lastSamples: amount }).optional()
})

/** What the main trainer adds when its script has ended. `outsideMs` is the time of all the script's code outside its inner loop. */
export const endSchema = z.object({
  format: z.literal(REPORT_FORMAT),
  submitted: amount,
  ended: amount,
  stage: amount,
  samples: amount,
  outsideMs: z.number()
})

export type EndReport = z.infer<typeof endSchema>
export type Choices = z.infer<typeof choicesSchema>
export type SpeedReport = z.infer<typeof reportSchema>

/** A report with the name of its trainer's machine. */
export type Measured = SpeedReport & { host: string }
