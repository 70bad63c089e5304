import type { DataFolders } from '../../../datasets/index.ts'
import type { Progress } from '../../jobs/records.ts'
import { moduleUrl, processActor } from '../../runtime/index.ts'
import type { EventLoopDelay, FabricChoice, JobEvent } from '../service-types.ts'
import type { BulkPorts } from './network/bulk-ports.ts'

/** The arguments that a node passes to a trainer process. They must be plain data, because they are sent over IPC. */
export interface TrainerInit {
  /** The encoded job record. */
  job: Uint8Array
  slot: string
  /** The ONNX Runtime execution provider of the device. */
  provider: string
  /** The vendor's UUID of the device, if it is a GPU. */
  gpu?: string
  data: DataFolders
  /** The job's folder on this node, where the trainer writes its files. */
  folder: string
  /** The multiaddrs that the bulk endpoint listens on, with port 0. */
  listen: string[]
  /** The multiaddrs at which others reach this machine, with port 0 as a placeholder for the endpoint's port. */
  announce?: string[]
  /** The ports for incoming gradient traffic. By default any free port is used. */
  bulkPorts?: BulkPorts
  /** The transports that may be used in addition to libp2p streams. By default all are allowed. */
  fabrics?: FabricChoice[]
  /** The local paths of the checkpoint to resume from. */
  resume?: { state: string; manifest: string }
}

/** What a frozen trainer reports to its node, which includes the report in its vote on the next generation. */
export interface FrozenState {
  trainer: string
  /** The latest generation whose record the trainer has accepted, or 0 if there is none. */
  generation: number
  /** Whether the parameters and the progress hold a complete state of the run. */
  initialised: boolean
  hash: string
  progress: Progress
}

export interface TrainerState {
  trainer: string
  phase: string
  generation: number
  progress: Progress
  /** The number of open channels for each transport. */
  channels: Record<string, number>
  eventLoopDelay: EventLoopDelay
}

/** The checkpoint that a trainer wrote when it was stopped. */
export interface LastCheckpoint {
  name: string
  step: number
  /** The samples committed up to this checkpoint, over all epochs. */
  samples: number
}

/** The calls that a trainer accepts from its node. The methods of the same names in trainer.ts state their contracts. */
export type TrainerCalls = {
  /** Delivers the encoded record of a generation that was decided. Older generations are ignored. */
  group(record: Uint8Array): void
  /** Permanently stops all work of the generations below this one. */
  freeze(generation: number): void
  /** Returns the state of a frozen trainer. A large state takes a while to hash. */
  frozen(argument: null): FrozenState
  /** Permanently stops training and writes a checkpoint. */
  checkpoint(argument: null): LastCheckpoint
  /** Stops taking new work and hands over the state that only this trainer holds. */
  leave(argument: null): void
  status(argument: null): TrainerState
}

/** The actor that trains on one device, in its own process. Its key is `job/node/device`. */
export const Trainer = processActor<TrainerCalls>('trainer', {
  process: moduleUrl(import.meta.url, './process'),
  // Only its own node may freeze it, assign it a group or stop it, because another member of the mesh may be faulty or malicious.
  remote: false,
  restart: { intensity: 5, window: 60_000, backoff: 100 }
})

/** The result of evaluating the model on the test set. */
export interface Evaluation {
  /** A fraction in [0, 1]. It is absent if the loss has no notion of a correct prediction. */
  accuracy?: number
  /** The mean over the test samples. */
  loss: number
}

/** A message from a trainer to its node. */
export type TrainerNotice =
  | { type: 'events'; events: JobEvent[] }
  /** These files, named relative to the job's folder, are complete and may be fetched. */
  | { type: 'files'; names: string[] }
  /** Training has finished and the model has been written. */
  | { type: 'finished'; accuracy?: number; loss: number; samples: number; step: number }
  /** The trainer cannot continue. `mends` says what may fix that. */
  | { type: 'failed'; message: string; mends: Remedy }

/**
 * What may fix a trainer's failure:
 * - `restart`: restarting the trainer.
 * - `elsewhere`: using another device or node, because this one cannot run the job.
 * - `nothing`: the job itself is at fault and would fail on every trainer.
 */
export type Remedy = 'restart' | 'elsewhere' | 'nothing'
