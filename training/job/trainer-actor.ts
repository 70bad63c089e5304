import { moduleUrl, processActor } from '../../actors/index.ts'
import type { DataFolders } from '../../datasets/index.ts'
import type { GenerationCalls, WorkerCalls, WorkerInit } from '../../jobs/index.ts'
import type { NodePython } from '../../jobs/python/index.ts'
import type { NumaPlace } from '../../mesh/index.ts'
import type { BulkPorts } from '../platform/bulk-ports.ts'
import type { NodeNetwork } from '../platform/trusted-network.ts'
import type { FabricChoice } from '../spec/index.ts'

/** The arguments that a node passes to a trainer process. They must be plain data, because they are sent over IPC. */
export interface TrainerInit extends WorkerInit {
  /** The ONNX Runtime execution provider of the device. */
  provider: string
  /** The vendor's UUID of the device, if it is a GPU. */
  gpu?: string
  data: DataFolders
  /** The URLs of the modules that define the node's additional engines. */
  engines?: string[]
  /** The node's Python, if it has one with PyTorch. */
  python?: NodePython | undefined
  /** The ports for incoming gradient traffic. By default any free port is used. */
  bulkPorts?: BulkPorts
  /** The transports that may be used in addition to libp2p streams. By default all are allowed. */
  fabrics?: FabricChoice[]
  network?: NodeNetwork
  numa?: NumaPlace | undefined
  /** The local paths of the checkpoint to resume from. */
  resume?: { state: string; manifest: string }
}

/** The calls that a trainer accepts from its node. The methods of the same names in trainer.ts state their contracts. */
export type TrainerCalls = WorkerCalls &
  GenerationCalls & { checkpointSoon(argument: null): boolean; saveFiles(argument: null): void; stateProgress(argument: null): number }

/** The actor that trains on one device, in its own process. Its key is `job/node/device`. */
export const Trainer = processActor<TrainerCalls>('trainer', {
  process: moduleUrl(import.meta.url, '../trainer/process'),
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
  /** Further metrics by name, if the model's code computes any. */
  metrics?: Record<string, number>
}
