import { z } from 'zod'
import { MAX_PIECE_BYTES } from '../../mesh/index.ts'

/** Returns a range of some content. */
export const PIECE_PROTOCOL = '/gradmesh/content/1.0.0'
/** A reader asks a holder whom to fetch some content from. The reply is a peer id, or empty for the holders. */
export const SOURCE_PROTOCOL = '/gradmesh/content-source/1.0.0'
/** A reader tells a holder that it needs no more of some content. The message is the content id. */
export const DONE_PROTOCOL = '/gradmesh/content-done/1.0.0'
/** A holder tells a reader that somebody waits for its copy. The message is the content id. */
export const AWAITED_PROTOCOL = '/gradmesh/content-awaited/1.0.0'
/** A reader tells a holder that its disk has no room for some content. The message is the content id. */
export const NO_ROOM_PROTOCOL = '/gradmesh/content-no-room/1.0.0'

/** A content id also names the partial file. */
export const CONTENT_ID = /^[a-z0-9]{1,128}$/

export const pieceSchema = z.object({
  cid: z.string().regex(CONTENT_ID),
  offset: z.int().nonnegative(),
  length: z.int().positive().max(MAX_PIECE_BYTES),
  /** It is set if the node may still be fetching the content. The request then waits for the piece, with this priority. */
  waits: z.enum(['awaited', 'background']).optional()
})
