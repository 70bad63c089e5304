import { z } from 'zod'
import { specShape } from '../../common/options/index.ts'
import { environmentShape } from '../../files/projects/index.ts'
import { boundaryOptions } from '../../files/projects/options.ts'
import { blockSchema, commonSpecFields, divisionSchema, jobRecordCodec, jobRecordFields } from '../../jobs/records.ts'
import { MAX_LINE_LENGTH, MAX_LINES } from './types.ts'

const { env, requirements } = environmentShape(z)

export const specSchema = z.strictObject({
  ...commonSpecFields,
  ...specShape(z, boundaryOptions),
  env,
  requirements,
  script: z.string().max(256),
  pythonVersion: z.string().regex(/^\d{1,2}\.\d{1,3}$/),
  // The records that 0.9.0 has stored have none.
  release: z.string().max(64).default('0.9.0 or earlier'),
  scriptJob: z.string().max(64).optional(),
  link: z.string().regex(/^\w{1,128}$/),
  ownDevice: z.string().max(64).optional()
})

/** The fields of a link's request that describe its script. */
export const reportSchema = z.object({
  end: z.enum(['done', 'failed', 'stopped']).optional(),
  message: z.string().default(''),
  division: divisionSchema.optional(),
  lines: z.array(z.string().max(MAX_LINE_LENGTH)).max(MAX_LINES).default([])
})

const recordSchema = z.object({ ...jobRecordFields, spec: specSchema, inputs: z.array(blockSchema).max(5) })

export type SpreadRecord = z.infer<typeof recordSchema>

export const spreadRecord = jobRecordCodec(recordSchema)

/** Returns the slot of the device on which the script computes, if the mesh has that. */
export function ownSlotOf({ submitter, spec }: SpreadRecord): string | undefined {
  return spec.ownDevice && `${submitter}/${spec.ownDevice}`
}
