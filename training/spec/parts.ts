/** What an engine needs to hold one part of a model that is split over several trainers. See docs/internals/replicas.md. */

/** The part of the model that a trainer holds for as long as it runs. One trainer of each part makes up a replica. */
export interface Part {
  /** With `shard`, a part has a slice of every tensor. With `pipeline`, it has the whole tensors of one stage. */
  split: 'shard' | 'pipeline'
  /** It counts from 0. */
  index: number
  count: number
}

/** How large some parameters are. */
export interface Size {
  /** The number of those that are trained, and their bytes in the module's own types. */
  trained: number
  trainedBytes: number
  frozenBytes: number
}

/** What decides how much memory a model needs. The submitting node measures it without holding the model. */
export interface ModelSizes {
  whole: Size
  /** The number of repeated blocks, the largest of them, and everything outside them. */
  blocks: number
  block: Size
  outside: Size
  /** The stages, if the job is a pipeline. */
  stages?: Size[]
  /** The activations that the backward pass keeps for each sample. */
  sampleBytes: number
}

/** Connects the parts of one replica during one generation. Only the engine uses it. */
export interface ReplicaLink {
  /** An existing folder that no other replica or generation uses. Parts on the same node share it. */
  readonly folder: string
  /** Whether the parts are on several nodes. */
  readonly spansNodes?: boolean
  /** It is aborted when the generation ends. Pending and later calls then reject with `AbortedError`. */
  readonly signal: AbortSignal
  /**
   * Sends data of any size to another part. Calls may overlap, and their data arrives in the order of the calls. It resolves when the
   * other trainer has the data, which must not change until then. That trainer takes in up to 64 MiB ahead of its calls of `receive`.
   */
  send(part: number, data: Uint8Array): Promise<void>
  /** Resolves with the data of that part's next `send`. */
  receive(part: number): Promise<Uint8Array>
}

/**
 * The additional methods of an engine that holds a {@link Part}.
 *
 * The layouts and arenas of such an engine cover only its part. `forwardBackward` and `forward` are collective: all parts of a replica are
 * called in the same order with the same batch, which is never empty, and each returns the outcome of the whole replica. If the link's
 * signal is aborted or another part is lost, a pending call rejects with `AbortedError` and leaves the parameters and the optimizer state
 * as they are. An update is local.
 */
export interface ReplicaEngine {
  /** Connects to the other parts. All of them call it at the start of each generation, when their arenas hold its starting state. */
  join(link: ReplicaLink): Promise<void>
  /** Completes the latest `join`, if the engine leaves that to its first step. All parts call it, or none does. */
  connect?(): Promise<void>
  /**
   * Returns the sum of the squares of this part's gradients, without the tensors that are a `copy`. It does not communicate.
   *
   * @param gradients - whether they are those that the last step kept on the device, or those in the `gradients` arena
   */
  gradientSquares(gradients: 'device' | 'host'): Promise<number>
}
