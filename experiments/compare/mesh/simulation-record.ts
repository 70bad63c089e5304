/** The specification, the record and the files of a job that executes one simulated run. */
import { z } from 'zod'
import type { WorkerInit } from '../../../jobs/index.ts'
import { blockSchema, commonSpecFields, jobRecordCodec, jobRecordFields } from '../../../jobs/records.ts'
import type { RunSpec } from '../types.ts'

export const SIMULATION_KIND = 'simulation'
export const RESULT_FILE = 'result.json'
export const METRICS_FILE = 'metrics.jsonl'

const text = z.string().max(4096)

/** The settings of a run that the node itself reads. The worker fails the job if one of the others is invalid. */
const runSchema = z.looseObject({
  strategy: text,
  data: text,
  samples: z.int().positive(),
  delay: text,
  network: text,
  links: text.optional(),
  churn: z.looseObject({ trace: text.optional() }).optional()
})

export const simulationSpecSchema = z.strictObject({
  ...commonSpecFields,
  trainers: z.literal(1),
  /** Lists of jobs show these two. */
  model: text,
  data: text,
  run: z.custom<RunSpec>(run => runSchema.safeParse(run).success, 'must describe a simulated run'),
  /** The path of the bundle of each of the run's plug-ins on the submitting machine, by kind. The job stores it as `KIND.cjs`. */
  plugins: z.partialRecord(z.enum(['strategy', 'codec', 'optimizer']), text).optional(),
  /** The software of the submitter and the digest of the run's data. A node with other ones could compute another result. */
  versions: z.object({ gradmesh: text, code: text, onnxruntime: text, node: text, data: text })
})

const recordSchema = z.object({ ...jobRecordFields, spec: simulationSpecSchema, inputs: z.array(blockSchema).max(16) })

export type SimulationSpec = z.infer<typeof simulationSpecSchema>
export type SimulationRecord = z.infer<typeof recordSchema>
export type SimulationInit = WorkerInit & { dataRoots?: string[] }

export const simulationRecord = jobRecordCodec(recordSchema)

/**
 * Replaces the path of each file that describes a run's environment.
 *
 * @param replace - receives the path, and the name under which a job stores that file
 */
export function withFiles(run: RunSpec, replace: (path: string, name: string) => string): RunSpec {
  const { delay, links, churn } = run
  const trace = /^trace:(.+)$/s.exec(delay)?.[1]
  return {
    ...run,
    ...(trace === undefined ? {} : { delay: `trace:${replace(trace, 'delays.csv')}` }),
    ...(links === undefined ? {} : { links: replace(links, 'links.csv') }),
    ...(churn !== undefined && 'trace' in churn ? { churn: { trace: replace(churn.trace, 'churn.csv') } } : {})
  }
}
