import type { ModelDescription } from '../../datasets/index.ts'
import type { CommonSpec } from '../../jobs/index.ts'
import type { ModuleArgument, PytorchSettings } from '../pytorch-model.ts'
import type { Interpretation } from '../scores.ts'
import type { TensorInfo } from '../types.ts'

/** Describes a job that keeps replicas of a model running until it is stopped. Its `trainers` are the replicas. */
export interface ServingSpec extends CommonSpec {
  kind: 'serving'
  /** The path of a run folder, an ONNX file or a Caffe net on the submitting node. The model is copied to the other nodes. */
  model: string
  /** The path of the `.caffemodel` file of a Caffe net. */
  weights?: string
  /** For a PyTorch run: `run` for the packages that it was trained with, or a value of a training job's option. @default each node's own */
  requirements?: string
  /** The model's name in URLs. */
  name: string
}

/** What an entry point needs to know about a model. The job stores it in {@link SIGNATURE_FILE}. */
export interface Signature {
  version: number
  inputs: TensorInfo[]
  outputs: TensorInfo[]
  /** The name of the output that holds the scores. */
  scores: string
  interpretation: Interpretation
  description?: ModelDescription | undefined
  /** It is present for a PyTorch module, which has `arguments` if it was trained on its file's own dataset. */
  pytorch?: { settings: PytorchSettings; arguments?: ModuleArgument[] | undefined }
}

export const SIGNATURE_VERSION = 1
export const SIGNATURE_FILE = 'model/signature.json'
export const MODEL_FILE = 'model/model.onnx'

/** The name of the process actor that runs a model on one device. */
export const REPLICA_ACTOR = 'replica'

/** Returns the id under which a replica is a member of its job. It contains the slot, from which its address follows. */
export function replicaId(slot: string, unique: string): string {
  return `${unique}@${slot.slice(slot.indexOf('/') + 1)}`
}

/** Returns the actor address of a member of a serving job. */
export function replicaAddress(job: string, { trainer, peer }: { trainer: string; peer: string }): string {
  return `${REPLICA_ACTOR}/${job}/${peer}/${trainer.slice(trainer.indexOf('@') + 1)}`
}
