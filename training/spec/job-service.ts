import type { ActorService } from '../../actors/index.ts'
import type { DataSummary } from '../../datasets/index.ts'
import type { AnyJobStatus, CallOptions, CommonSpec, FileOptions, JobFile, StopOptions, SubmitOptions } from '../../jobs/types.ts'
import type { FoundSettings } from './effective-settings.ts'
import type { JobSpec } from './spec.ts'

/** Describes a job of a kind that was passed to the node in `kinds`. */
export type OtherJobSpec = CommonSpec & { kind: string; [field: string]: unknown }

export interface JobStatus extends AnyJobStatus {
  spec: JobSpec
}

/** The operations of a node with which a client submits a job and reads its results. `NodeService` has the others. */
export interface JobService {
  /** Deploys code and manages the actors of all nodes. */
  readonly actors: ActorService
  /**
   * Submits a job to the mesh. It resolves once the job is queued, with the job's id, warnings for the user, and summaries of its data and
   * of what is trained. `settings` has the fields of the specification that the job's Python code has decided.
   *
   * @throws InvalidParametersError if the specification is invalid, or if the mesh has too few devices and `wait` is false
   */
  submit(
    spec: JobSpec | OtherJobSpec,
    options?: SubmitOptions
  ): Promise<{
    job: string
    warnings: string[]
    data?: DataSummary
    model?: string[]
    parameters?: number
    settings?: FoundSettings
    revision?: JobStatus['revision']
  }>
  /** Returns the status of one job. @throws NotFoundError */
  job(id: string, options?: CallOptions): Promise<JobStatus>
  /** Checkpoints the job and stops it. It resolves once the job has stopped. */
  stop(id: string, options?: StopOptions): Promise<void>
  /** Lists the job's files on all nodes. */
  files(id: string, options?: CallOptions): Promise<JobFile[]>
  /** Yields the content of one of the job's files, from whichever node holds it. @throws NotFoundError */
  file(id: string, name: string, options?: FileOptions): AsyncIterable<Uint8Array>
}
