import type { LastCheckpoint, TrainerNotice } from '../trainer/definition.ts'

/** The calls of a node's own actor. The actor is pinned to the node, and its key is the node's peer id. */
export type NodeCalls = {
  /**
   * Starts a trainer of `job` on `device`.
   *
   * @throws OverloadedError if the device is leased, or NotFoundError if this node does not know the job or the device
   */
  start(request: { job: string; slot: string; device: string }): void
  /** Stops the trainer in `slot`. With `leaves`, the trainer first hands over the state that no other trainer holds. */
  dismiss(request: { job: string; slot: string; leaves?: boolean }): void
  /** Issues a certificate for a trainer's key. Only the node's own trainers may call this. */
  certify(request: { job: string; slot: string; peer: string }): { mesh: string; certificate: Uint8Array }
  /** Makes the trainer in `slot` stop and write a checkpoint. */
  checkpoint(request: { job: string; slot: string }): LastCheckpoint
  /** Returns the local paths of one of the job's checkpoints, and fetches it if necessary. Only the node's own trainers may call this. */
  locate(request: { job: string; checkpoint: string }): { state: string; manifest: string }
  /** Returns false if this node is shutting down. Nodes that shut down use it to find out which nodes remain. */
  stays(argument: null): boolean
  /** Delivers a notice from one of the node's own trainers. */
  notice(request: { job: string; slot: string; trainer: string; notice: TrainerNotice }): void
}
