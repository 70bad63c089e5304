import type { Clock, Logger } from '../../common/index.ts'
import type { Records } from '../records/index.ts'
import { decodeCapabilities, encodeCapabilities } from './codec.ts'
import type { Capabilities } from './types.ts'

/** The kind of the records that store capabilities. The key is the node's peer id. */
export const CAPABILITIES = 'capabilities'

/** The lifetime of a record. It is long because other nodes check it against their own clocks. Liveness comes from membership instead. */
const RECORD_TTL_MS = 86_400_000
/** Clients come and go, so their records last only a little longer than clocks may differ. */
const CLIENT_RECORD_TTL_MS = 900_000
/** How often the record is republished. This bounds how long a node stays invisible after its wrong clock has been corrected. */
const REFRESH_INTERVAL_MS = 40_000

/** A running node's record is younger than this, unless its clock is behind. */
const MAX_CURRENT_AGE_MS = 60_000
const MAX_CURRENT_LEAD_MS = 10_000

/** Returns the nodes that have run within the last day, but have stopped publishing or have a clock that differs by about a minute. */
export function nodesOutOfStep(records: Records, now: number): string[] {
  const isCurrent = (age: number): boolean => age < MAX_CURRENT_AGE_MS && age > -MAX_CURRENT_LEAD_MS
  return records.list(CAPABILITIES).flatMap(({ key, sequence }) => (isCurrent(now - sequence) ? [] : [key]))
}

/** The capabilities of all members, including this node. */
export interface CapabilityBoard {
  get(peer: string): Capabilities | undefined
  /** Updates the capabilities that this node publishes. */
  publish(update: Partial<Omit<Capabilities, 'peer'>>): void
  /** @returns a function that unsubscribes */
  on(callback: (capabilities: Capabilities) => void): () => void
  stop(): void
}

/** Publishes and refreshes `own`, and reads the capabilities that other nodes publish. */
export function createCapabilityBoard(init: {
  records: Records
  own: Capabilities
  clock: Clock
  logger: Logger
  isClient?: boolean
}): CapabilityBoard {
  const { records, clock, logger } = init
  const decoded = new Map<string, { sequence: number; value: Capabilities | undefined; problem: string | undefined }>()
  let own = init.own
  let cancel = () => {}
  records.define(CAPABILITIES, { owner: 'self' })

  const publish = () => {
    cancel()
    records.put(CAPABILITIES, own.peer, encodeCapabilities(own), { ttl: init.isClient ? CLIENT_RECORD_TTL_MS : RECORD_TTL_MS })
    cancel = clock.setTimer(REFRESH_INTERVAL_MS, publish)
  }

  const read = (record: { key: string; sequence: number; payload: Uint8Array }): Capabilities | undefined => {
    const known = decoded.get(record.key)
    if (known?.sequence === record.sequence) return known.value
    let value: Capabilities | undefined
    let problem: string | undefined
    try {
      value = decodeCapabilities(record.key, record.payload, error => {
        problem = error.message
      })
    } catch (error) {
      problem = (error as Error).message
    }
    if (decoded.size >= 10_000) decoded.clear()
    decoded.set(record.key, { sequence: record.sequence, value, problem })
    // A node publishes its record again and again, but the problem is logged once.
    if (problem !== undefined && problem !== known?.problem) logger.warn(problem)
    return value
  }

  publish()
  return {
    get(peer) {
      if (peer === own.peer) return own
      const record = records.get(CAPABILITIES, peer)
      return record === undefined ? undefined : read(record)
    },
    publish(update) {
      own = { ...own, ...update, peer: own.peer }
      publish()
    },
    on: callback =>
      records.on(CAPABILITIES, record => {
        const value = read(record)
        if (value !== undefined) callback(value)
      }),
    stop: () => cancel()
  }
}
