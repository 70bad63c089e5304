import { InvalidParametersError } from '../../common/index.ts'
import { type Capabilities, usable } from '../../mesh/index.ts'
import type { Kind } from '../activation/index.ts'
import { MAX_MAP_CONCURRENCY, type MapWorker } from '../calls/index.ts'
import type { Needs } from '../definition.ts'
import { type Candidate, meets, weightOf } from '../placement/placement.ts'
import { ISOLATED_WORKERS, SUFFIX_LENGTH, workerKey } from './keys.ts'

const MIN_WORKERS_PER_NODE = 8
/** A process has its next input while the last result travels. */
const WORKERS_PER_CORE = 2

/** Returns the number of cores that a node offers with its devices. */
export function coresOf(capabilities: Capabilities | undefined): number {
  return Math.max(
    1,
    usable(capabilities?.devices ?? []).reduce((sum, { threads = 1 }) => sum + threads, 0)
  )
}

/** Returns how many workers of a type a node runs, unless a map asks for more. */
export function workerCount(capabilities: Capabilities | undefined, needs: Needs | undefined): number {
  if (needs?.devices !== undefined) return weightOf(capabilities, needs)
  return Math.max(MIN_WORKERS_PER_NODE, WORKERS_PER_CORE * coresOf(capabilities))
}

/**
 * Returns one worker for each call that a map may have in flight, with the nodes taking turns.
 *
 * @param chain - the turns that wait for the map. If some are workers of the same type, it gets other actors, because those are busy.
 * @throws InvalidParametersError if no node meets the actor's needs
 */
export function placeMapWorkers(
  actor: string,
  kind: Kind | undefined,
  candidates: readonly Candidate[],
  concurrency?: number,
  chain: readonly string[] = []
): MapWorker[] {
  const needs = kind?.definition.needs ?? {}
  const nodes = candidates.filter(({ capabilities }) => meets(capabilities, needs))
  if (nodes.length === 0 && candidates.length > 0)
    throw new InvalidParametersError(`no node in this mesh can host ${actor}: it needs ${JSON.stringify(needs)}`)
  const total = nodes.reduce((sum, { capabilities }) => sum + workerCount(capabilities, needs), 0)
  const wanted = concurrency === undefined || needs.devices !== undefined ? total : Math.min(concurrency, MAX_MAP_CONCURRENCY)
  const slots = nodes.flatMap(({ peer, capabilities }) =>
    Array.from({ length: Math.ceil((wanted * workerCount(capabilities, needs)) / total) }, (_, slot) => ({ peer, slot }))
  )
  const depth = chain.filter(link => link.startsWith(`${actor}/map/`)).length
  const prefix = 'map/'.repeat(1 + depth)
  // A fenced actor cannot be pinned, so no node's queue can choose it.
  if (kind?.fenced) {
    return slots.map((_, slot) => ({
      key: workerKey({ prefix, slot, isIsolated: false }),
      isolatedKey: workerKey({ prefix, slot: slot % ISOLATED_WORKERS, isIsolated: true })
    }))
  }
  return slots
    .sort((a, b) => a.slot - b.slot)
    .map(({ peer, slot }) => ({ key: `${prefix}${peer.slice(-SUFFIX_LENGTH)}/${slot}`, node: peer }))
}
