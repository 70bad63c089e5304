import { z } from 'zod'
import { MAX_PARTS } from '../../jobs/coordinator/parts.ts'
import { blockSchema, commonSpecFields, jobRecordCodec, jobRecordFields } from '../../jobs/records.ts'

const path = z.string().min(1).max(4096)
const split = z.enum(['train', 'test'])
const batch = z.int().min(1).max(1_000_000)

export const specSchema = z.strictObject({
  ...commonSpecFields,
  task: z.enum(['test', 'predict', 'features']),
  model: path,
  weights: path.optional(),
  requirements: path.optional(),
  data: path.optional(),
  split: split.optional(),
  layers: z.array(z.string().min(1).max(1024)).max(256).optional(),
  keep: z.array(z.string().min(1).max(1024)).max(256).optional(),
  loss: z.string().max(256).optional(),
  batch: batch.optional(),
  shard: z.union([z.int().min(1), z.literal('auto')]).optional(),
  pipeline: z.int().min(1).optional(),
  topK: z.int().min(1).optional(),
  shareData: z.boolean().optional()
})

const recordSchema = z.object({
  ...jobRecordFields,
  spec: specSchema,
  /** The number of samples in the split, and in each part but the last. */
  samples: z.int().positive(),
  partSize: z.int().positive(),
  /** The digest of the data on the submitting node. */
  digest: z.string().max(128),
  inputs: z.array(blockSchema).max(5)
})

/** The record of an inference job. A submitted specification has the same type, so its `data`, `split` and `batch` are optional. */
export type InferenceRecord = z.infer<typeof recordSchema>

/** Reads and writes records whose specification is resolved. */
export const inferenceRecord = jobRecordCodec(
  recordSchema
    .extend({ spec: specSchema.extend({ data: path, split, batch }) })
    .refine(({ samples, partSize }) => samples / partSize <= MAX_PARTS)
)
