import { z } from 'zod'
import { blockSchema, commonSpecFields, jobRecordCodec, jobRecordFields } from '../../jobs/records.ts'

export const specSchema = z.strictObject({
  ...commonSpecFields,
  model: z.string().min(1).max(4096),
  weights: z.string().max(4096).optional(),
  requirements: z.string().min(1).max(4096).optional(),
  name: z.string().regex(/^\w[\w.-]{0,63}$/, 'use up to 64 letters, digits, dots, dashes and underscores, because the name is part of URLs')
})

const recordSchema = z.object({ ...jobRecordFields, spec: specSchema, inputs: z.array(blockSchema).max(5) })

export type ServingRecord = z.infer<typeof recordSchema>

export const servingRecord = jobRecordCodec(recordSchema)
