// The replicated records that keep jobs off nodes under maintenance.
import { encode } from 'cborg'
import { z } from 'zod'
import type { AgentContext } from '../agent/local-job.ts'
import { checkRecord, decodeOrUndefined, RECORD_FORMAT } from '../records.ts'

/** The key of a record is the node's peer id. */
const KIND = 'node-drain'
const TTL_MS = 10 * 365 * 86_400_000
/** A node that was down when a drain ended learns of that if it returns within this time. */
const ENDED_TTL_MS = 90 * 86_400_000

const drainSchema = z.object({
  /** When the drain began, in milliseconds since 1970. */
  since: z.number(),
  /** From this time on, jobs leave the node even if they lose work. */
  deadline: z.number().optional()
})
const recordSchema = z.object({ drain: drainSchema.optional() })

export type Drain = z.infer<typeof drainSchema>

/** Reads and writes which nodes are drained. */
export class Drains {
  readonly #init: Pick<AgentContext, 'mesh' | 'logger'>
  /** A drain stays here when the mesh drops the records of a node that has left, which may be the one that wrote it. */
  readonly #drains = new Map<string, Drain>()

  constructor(init: Pick<AgentContext, 'mesh' | 'logger'>) {
    this.#init = init
  }

  /** Reads the records and subscribes to new ones. Returns a function that unsubscribes. */
  start(): () => void {
    const { records } = this.#init.mesh
    for (const { key, payload } of records.list(KIND)) this.#learn(key, payload)
    return records.on(KIND, ({ key, payload }) => this.#learn(key, payload))
  }

  get(peer: string): Drain | undefined {
    return this.#drains.get(peer)
  }

  /** @param drain - undefined ends the drain */
  set(peer: string, drain: Drain | undefined): void {
    this.#init.mesh.records.put(KIND, peer, encode({ format: RECORD_FORMAT, ...(drain && { drain }) }), {
      ttl: drain ? TTL_MS : ENDED_TTL_MS
    })
  }

  /** Ends the drains of nodes that have left, and writes those again that the mesh has dropped. */
  maintain(): void {
    const { mesh } = this.#init
    for (const [peer, drain] of [...this.#drains]) {
      const hasLeft = mesh.members().some(member => member.peer === peer && member.state === 'left')
      if (hasLeft || mesh.host.authority.revoked(peer) !== undefined) this.set(peer, undefined)
      else if (mesh.records.get(KIND, peer) === undefined) this.set(peer, drain)
    }
  }

  #learn(peer: string, payload: Uint8Array): void {
    try {
      const { drain } = checkRecord('drain record', recordSchema, decodeOrUndefined(payload))
      if (drain === undefined) this.#drains.delete(peer)
      else this.#drains.set(peer, drain)
    } catch (error) {
      this.#init.logger.warn(`ignoring the drain of node ${peer}: ${(error as Error).message}`)
    }
  }
}
