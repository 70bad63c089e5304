import { z } from 'zod'
import { MAX_TRAINERS } from '../../common/index.ts'
import { specShape } from '../../common/options/index.ts'
import { environmentShape } from '../../files/projects/index.ts'
import { blockSchema, commonSpecFields, jobRecordCodec, jobRecordFields, MAX_SCORE_NAME } from '../../jobs/records.ts'
import { scriptOptions } from './types.ts'

/** The input that holds the folder of `--resume`. */
export const RESUME_FILE = 'resume.safetensors'
/** The name of the script's checkpoint folder in the job's folder. */
export const CHECKPOINT_FOLDER = 'saved'

/** A job's record must stay below the size limit of replicated records. */
const MAX_ARGUMENT_BYTES = 32 * 1024

const path = z.string().min(1).max(4096)
const text = z.string().refine(value => !value.includes('\0'), 'it must not contain a null character')
const { trainers, ...queueFields } = commonSpecFields

/** What a user submits. The number of trainers follows from the other fields. */
export const submittedSchema = z.strictObject({
  ...queueFields,
  ...specShape(z, scriptOptions),
  project: path,
  script: path,
  args: z
    .array(text)
    .refine(args => Buffer.byteLength(args.join(' ')) <= MAX_ARGUMENT_BYTES, `they may have at most ${MAX_ARGUMENT_BYTES} bytes`)
    .default([]),
  isPlain: z.literal(true).optional(),
  privateFolder: z.literal(true).optional(),
  score: z.strictObject({ name: z.string().min(1).max(MAX_SCORE_NAME), higherIsBetter: z.boolean() }).optional(),
  spread: z
    .strictObject({ trainers: z.int().min(2).max(MAX_TRAINERS), localBatchNorm: z.boolean(), idle: z.int().positive() })
    .partial()
    .optional(),
  ...environmentShape(z)
})

const recordSchema = z.object({
  ...jobRecordFields,
  spec: submittedSchema.required({ nnodes: true, nprocPerNode: true, maxRestarts: true }).extend({
    trainers,
    /** Whether the script restarts only with the number of ranks with which it has begun. */
    keepsSize: z.literal(true).optional()
  }),
  inputs: z.array(blockSchema).max(5)
})

export type ScriptRecord = z.infer<typeof recordSchema>

export const scriptRecord = jobRecordCodec(recordSchema)
