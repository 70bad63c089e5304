import type { DataFolders } from '../../../datasets/index.ts'
import { moduleUrl, processActor } from '../../runtime/index.ts'
import type { Progress } from '../job/records.ts'
import type { EventLoopDelay, FabricChoice, JobEvent } from '../service-types.ts'
import type { BulkPorts } from './network/bulk-ports.ts'

/** What a node hands to the process of a trainer. Plain data: it crosses a process channel. */
export interface TrainerInit {
  /** The job's record, encoded. */
  job: Uint8Array
  slot: string
  /** Execution provider of the device. */
  provider: string
  /** The vendor's own id of the device, where it is a GPU. */
  gpu?: string
  data: DataFolders
  /** Folder of this job's files on the node; the trainer writes below it. */
  folder: string
  /** Where the bulk endpoint listens: multiaddrs with port 0. */
  listen: string[]
  /** Multiaddrs by which others reach this machine, with port 0: the endpoint's own stands there. */
  announce?: string[]
  /** Ports that bulk bytes may come in by; any free ones when absent. */
  bulkPorts?: BulkPorts
  /** Ways that bulk bytes may take besides streams; all when absent. */
  fabrics?: FabricChoice[]
  /** Checkpoint files to begin from, paths on this node. */
  resume?: { state: string; manifest: string }
}

/** What a trainer tells a voter that froze it. */
export interface FrozenState {
  trainer: string
  /** Generation it had joined last; 0 before the first. */
  generation: number
  /** Whether parameters and progress hold a state of the run. */
  initialised: boolean
  hash: string
  progress: Progress
}

export interface TrainerState {
  trainer: string
  phase: string
  generation: number
  progress: Progress
  /** How many channels travel by which way. */
  channels: Record<string, number>
  eventLoopDelay: EventLoopDelay
}

/** What a trainer wrote when it was stopped. */
export interface LastCheckpoint {
  name: string
  step: number
  /** Committed by then, over all epochs. */
  samples: number
}

/** Calls of a trainer. */
export type TrainerCalls = {
  /** A generation was decided; its record, encoded. Older ones are ignored. */
  group(record: Uint8Array): void
  /** Stop everything of generations below this one for good. */
  freeze(generation: number): void
  /** How far it came, once it is frozen. A large state takes a while to hash. */
  frozen(argument: null): FrozenState
  /** Freeze and write a checkpoint. */
  checkpoint(argument: null): LastCheckpoint
  /** Train no more, and hand on to the others what would go with this trainer. */
  leave(argument: null): void
  status(argument: null): TrainerState
}

/** One trainer holds one device; key: `job/node/device`. */
export const Trainer = processActor<TrainerCalls>('trainer', {
  process: moduleUrl(import.meta.url, './process'),
  // Its node alone freezes it, gives it groups and stops it: a member of the mesh may be wrong, or worse.
  remote: false,
  restart: { intensity: 5, window: 60_000, backoff: 100 }
})

/** What an evaluation found. */
export interface Evaluation {
  /** In [0, 1]; absent where the loss knows no hits. */
  accuracy?: number
  /** Mean over the test samples. */
  loss: number
}

/** What a trainer tells its node. */
export type TrainerNotice =
  | { type: 'events'; events: JobEvent[] }
  /** Files below the job's folder that are complete and may be fetched, by name. */
  | { type: 'files'; names: string[] }
  /** The run is over and its model written. */
  | { type: 'finished'; accuracy?: number; loss: number; samples: number; step: number }
  /** The trainer cannot work. */
  | { type: 'failed'; message: string; mends: Remedy }

/**
 * What may help a trainer that cannot work: to be started again; another device or node, since this one never can; or nothing, since
 * what is wrong is the job's own, and would stop every trainer.
 */
export type Remedy = 'restart' | 'elsewhere' | 'nothing'
