/**
 * Divides a job into parts that can be computed independently, and hands them out to the workers.
 *
 * A part is done while a live node holds its file, so the nodes' file offers are the ledger of such a job. Nothing else is stored: each claim
 * repeats what the worker has taken so far, which lets a new coordinator take over. A part whose worker or only holder dies is handed out
 * again. A part may therefore be computed twice, but it has one file name, so readers see it once.
 */
import { z } from 'zod'

/** A node's offer lists at most 256 files, which include the job's inputs. */
export const MAX_PARTS = 240

export function partName(part: number): string {
  return `parts/${String(part).padStart(3, '0')}`
}

export const claimSchema = z.object({
  trainer: z.string().max(256),
  /** All parts that the worker has been given. */
  taken: z.array(z.int().nonnegative()).max(MAX_PARTS),
  /** Whether the worker is still computing one of them, or is waiting for another node to copy one. */
  busy: z.boolean()
})

/** A worker's request for its next part. */
export type Claim = z.infer<typeof claimSchema>

export interface ClaimReply {
  /** The part to compute. It is absent if all parts are done or taken. */
  part?: number
  /** The number of parts that are done. */
  done: number
  /** Whether all parts are done and copied, so that the job can end. */
  complete: boolean
}

export class PartClaims {
  readonly #count: number
  readonly #claims = new Map<string, Claim>()

  constructor(count: number) {
    this.#count = count
  }

  /**
   * @param live - the workers that send heartbeats
   * @param held - the names of the files that live nodes hold
   */
  claim(claim: Claim, live: Pick<ReadonlySet<string>, 'has'>, held: Pick<ReadonlySet<string>, 'has'>): ClaimReply {
    this.#claims.set(claim.trainer, claim)
    for (const trainer of this.#claims.keys()) if (!live.has(trainer)) this.#claims.delete(trainer)
    const claims = [...this.#claims.values()]
    const taken = new Set(claims.flatMap(({ taken }) => taken))
    const missing = Array.from({ length: this.#count }, (_, part) => part).filter(part => !held.has(partName(part)))
    const reply = { done: this.#count - missing.length, complete: missing.length === 0 && !claims.some(({ busy }) => busy) }
    const part = missing.find(part => !taken.has(part))
    if (part === undefined || !live.has(claim.trainer)) return reply
    this.#claims.set(claim.trainer, { ...claim, taken: [...claim.taken, part], busy: true })
    return { ...reply, part }
  }
}
