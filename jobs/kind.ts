import type { ActorType } from '../actors/index.ts'
import type { JobDelivery } from '../files/job-files.ts'
import type { ShareSpec } from '../files/sharing/paths.ts'
import type { Device } from '../mesh/index.ts'
import type { NodeLayout, ReplicaLayout, Saving } from './queue/types.ts'
import type { AnyJobRecord, Block, Codec, jobRecordFields, ScriptStage, Start } from './records.ts'
import type { JobEvent } from './types.ts'
import type { WorkerCalls } from './worker.ts'

/**
 * Supplies what distinguishes one kind of job, such as training, from the others. All kinds share the queue, the coordinator, the files
 * and the events. A node runs the kinds that it was started with, and never gets a job of another kind.
 */
export interface JobKind<R extends AnyJobRecord = AnyJobRecord> {
  /** The value of `kind` in a specification. Every node must use the same name. */
  readonly name: string
  /** The codec of the kind's records. Create it with `jobRecordCodec`, from a schema that includes `jobRecordFields`. */
  readonly records: Codec<R>
  /** The process actor that runs on each of the job's devices. It also needs `GenerationCalls` if the job runs in generations. */
  readonly worker: ActorType<WorkerCalls>
  /** Matches the names of the job's results. When a worker offers one, the call returns once another node has a copy. */
  readonly resultFiles: RegExp
  /** Matches the names of the job's other files, such as its inputs. A node accepts no further names from its peers. */
  readonly otherFiles?: RegExp
  /** The names of inputs that only nodes may read. They are deleted when the job ends. */
  readonly secretFiles?: readonly string[]
  /** The features that jobs of this kind may need, and that this node has. It publishes them (see compatibility.ts). */
  readonly features?: readonly string[]
  /** Set it if workers write checkpoints. They are then asked for one when the job is stopped or preempted, or their node shuts down. */
  readonly checkpoints?: CheckpointFormat<R>
  /** Validates a submitted specification, from which `kind` has been removed. @throws InvalidParametersError */
  parseSpec(input: unknown): R['spec']
  /** Returns those of {@link features} that a job needs. */
  requiredFeatures?(spec: R['spec']): string[]
  /**
   * Returns every path that the submitting node reads for a job, except for its data. A person who is no admin may name only files that
   * they have uploaded, and cannot submit a kind that lacks this method.
   */
  filesOf?(spec: R['spec']): (string | undefined)[]
  /** Returns the URI of a job's data, if that names paths or URLs. `launch` gets a `confined` record if the node must not read them. */
  dataOf?(spec: R['spec']): string | undefined
  /** Set it if jobs can share files, which each node then copies before it starts a worker. `project` must not be among them. */
  sharing?(spec: R['spec']): ShareSpec & { project?: string }
  /** Set it if a job needs whole nodes. Its `trainers` must allow for every number of devices that the layout does. */
  nodeLayout?(spec: R['spec']): NodeLayout
  /**
   * Set it if a job's model can be split, so that it needs its devices in groups. Such a job must run in generations.
   *
   * @param requires - the features that the job needs
   */
  replicaLayout?(spec: R['spec'], requires?: readonly string[]): ReplicaLayout | undefined
  /** Checks the job's inputs on the submitting node, and returns the kind's own fields of the record. @throws InvalidParametersError */
  prepare(spec: R['spec'], submission: Submission): Promise<Omit<R, keyof typeof jobRecordFields>>
  /** Set it if some jobs can only be checked by their first worker, which then publishes the finding `CHECK_FINDING`. */
  readonly check?: {
    isPending(record: R): boolean
    /** Set it if later findings may change the record again. It returns the name of the next one, which starts with `CHECK_FINDING`. */
    next?(record: R): string
    /** Returns the record with what that worker has found, and what {@link prepare} would have added to the submission. */
    complete(record: R, finding: string): { record: R } & Pick<Submission, 'warnings' | 'details'>
  }
  /** Returns what the queue and the coordinator need to know about a job. The result must be the same on every node. */
  describe(record: R): JobOutline
  /** Turns the merged events of all nodes into those that a reader gets. `nameOf` returns a short name for a node's peer id. */
  interpret?(events: AsyncIterable<JobEvent>, nameOf: (node: string) => string): AsyncIterable<JobEvent>
  /**
   * Returns a function that puts a job's results into this machine's folders, if any belong there. The node calls it for each new snapshot
   * and after the job's end, and again later if it returns false.
   */
  delivery?(record: R): ((job: JobDelivery) => Promise<boolean>) | undefined
  /** Returns the folders that a job's workers use besides the job's own. */
  foldersOf?(folder: string): string[]
  /** Frees what a job's workers have left outside its folder. The node calls it once they have ended with the job, and after each restart. */
  cleanUp?(record: R, job: Pick<JobDelivery, 'folder' | 'hasEnded' | 'isSubmitter' | 'log'>): Promise<void>
  /** Deletes the working files that a job's stopped workers have outside its `folder`, when this node gives up their work. */
  removeWorkingFiles?(folder: string): Promise<void>
  /** Returns what a worker gets in addition to `WorkerInit`, and its environment. The job's inputs are already in `folder`. */
  launch?(record: R, device: Device, folder: string): { argument?: object; env?: Record<string, string> }
}

export type { JobDelivery }

/** A device that could run a job, whether or not it is free. */
export interface EligibleDevice {
  node: string
  kind: Device['kind']
  /** Its memory in bytes, if that is known. The CPU slots of a node all have the node's memory. */
  memory?: number | undefined
  /** Whether it may hold a shard together with the devices of other nodes. */
  isTrusted?: boolean
}

/** A job that is being submitted. If the submission fails, its folder is deleted. */
export interface Submission {
  /** The job's folder on this node. It does not exist yet. */
  readonly folder: string
  /** The number of workers that the job will probably start with. */
  readonly workers: number
  /** The devices of the mesh that could run the job. */
  readonly devices?: readonly EligibleDevice[]
  /** Leases one of those devices, if this node has a free GPU among them. */
  borrowGpu?(): { device: Device; release(): void } | undefined
  /** One-line warnings for the user. The kind may add to them. */
  readonly warnings: string[]
  /** The features that the job needs. The kind may add those that depend on the job's inputs. */
  readonly requires: string[]
  /** Further fields of the submission's result. The kind may add plain data to it. */
  readonly details: Record<string, unknown>
  readonly signal?: AbortSignal
  /** Whether the job may read data only from its upload and from the node's data roots, even if the node has none. */
  readonly confined?: boolean
  /** Whether the job's owner has uploaded files. */
  readonly hasUpload?: boolean
  /** Whether the job will probably start at once, with a worker on this node. */
  readonly startsHere?: boolean
  /** The number of this node's GPUs. */
  readonly gpus?: number
  /** Whether this node ends with the command that has started it. */
  readonly isEmbedded?: boolean | undefined
  /** Registers files in {@link folder} as inputs of the job, and returns their descriptions for the record. */
  addInputs(names: string[]): Promise<Block[]>
}

export interface JobOutline {
  /** The number of samples in one pass over the job's data. */
  epochSize: number
  /** It is set once a script has begun to train again. */
  stage?: ScriptStage | undefined
  /** The files that a node fetches before it starts a worker. */
  inputs?: Block[]
  /** The number of parts, if the workers claim independent parts of the job and offer one file for each (see coordinator/parts.ts). */
  parts?: number
  /** The job whose model this one uses. It is not deleted while this job runs. */
  modelOf?: string | undefined
  /** The slot that the job takes before other free ones. */
  firstSlot?: string | undefined
  /** A slot that the job never takes, because the job that it serves runs there. */
  barredSlot?: string | undefined
  /** Set it if a submission should end only when a second node has the inputs, so that its machine may be switched off at once. */
  awaitsCopy?: boolean | undefined
  /** Set it if the workers wait for requests, so that a job without steps has not stalled. */
  idles?: boolean
  /**
   * When the job saves its work, which decides when jobs of equal priority may take its devices.
   *
   * @default 'on request' if the kind has checkpoints, 'by itself' if the job has parts, and otherwise 'never'
   */
  saving?: Saving
  /** Names the user's code that decides what the workers wait for, such as `the strategy mine.ts`. If set, a deadlock fails the job. */
  mayDeadlock?: string | undefined
  /** Set it if the job runs a script, which keeps the checkpoints that it wants itself. Nodes then keep only their newest large one. */
  runsScript?: boolean
  /** The manifest of the checkpoint from which the job starts, until it has written its own. */
  initialManifest?: Block
  /** The job that wrote that checkpoint, and its step. */
  resumes?: { job: string; step: number } | undefined
  /** Set it if the workers act in lockstep, so that every change of their group must be decided by a vote. */
  generations?: {
    /** The name under which the group records list the workers' protocol. */
    algorithm: string
    /** Whether the first generation also waits for nodes that are slow to start their workers. */
    waitForSlowNodes: boolean
    /** Whether the job may go on as a branch. Its workers must then enter only the generations that their node accepts. */
    mayBranch?: boolean
    /** The job's {@link JobKind.replicaLayout}, if it has one. Each worker is then given a part. */
    replica?: ReplicaLayout | undefined
  }
}

/** Interprets a kind's checkpoints. checkpoint-names.ts says which files make one complete. */
export interface CheckpointFormat<R> {
  /** Reads the manifest at `path`, and returns the point from which the job continues. */
  readStart(path: string): Promise<Start>
  /** Returns the message of a failed job, which tells the user how to continue from its newest checkpoint. */
  failureMessage(record: R, cause: string, checkpoint: string): string
}
