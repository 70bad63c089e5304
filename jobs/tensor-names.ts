/**
 * The names under which a job stores a large safetensors file in pieces, so that equal tensors take space once: within a run, as tied
 * weights or the weights in `pretrained`, and across runs, as a frozen base model. Clients see only the whole file.
 *
 * | Name | Content |
 * | --- | --- |
 * | `tensors/frozen-HASH` | Frozen tensors, one after another. Other jobs have the same piece, and a node links them to each other. |
 * | `tensors/HASH` | The file's header and the other tensors, or a second name of the last checkpoint's state |
 * | `tensors/NAME.BYTES.HASH` | The index of the file `NAME`: `{ "format": 1, "extents": [[piece, offset, bytes], …] }` |
 *
 * `HASH` is the SHA-256 hash of the piece, or of the whole file. python/gradmesh_engine/model/tensor_pieces.py writes them.
 * It does not wait for the checkpoint's hash, so an index that uses the checkpoint is a draft, which the trainer completes.
 */

/** Marks a job that may store its model in pieces. One on an embedded node does not. */
export const TENSOR_PIECES_FEATURE = 'script:tensor-pieces'

export const TENSOR_PIECE = /^tensors\/(frozen-)?([\da-f]{64})$/
export const TENSOR_INDEX = /^tensors\/(model\.safetensors|pretrained(?:\/\w[\w.-]{0,99}){1,4})\.(\d{1,16})\.([\da-f]{64})$/

/** Whether a file is a piece of which later jobs can make no use. */
export function isTrainedPiece(name: string): boolean {
  return TENSOR_PIECE.test(name) && !name.startsWith('tensors/frozen-')
}

/** Returns the name under which clients see a job's file. An index stands for its whole file. */
export function wholeNameOf(name: string): string {
  return TENSOR_INDEX.exec(name)?.[1] ?? name
}
