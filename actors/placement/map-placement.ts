import { InvalidParametersError } from '../../common/index.ts'
import type { Kind } from '../activation/index.ts'
import { MAX_MAP_CONCURRENCY, type MapWorker } from '../calls/index.ts'
import { type Candidate, meets, weightOf } from './placement.ts'

const WORKERS_PER_NODE = 8
/** This many characters of a peer id tell the nodes of a mesh apart. */
const PEER_SUFFIX_LENGTH = 10

/**
 * Returns the actors over which a map spreads its inputs, with the nodes taking turns. Every map gets the same keys, so it finds what the
 * actors have loaded for an earlier one.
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
  const share = concurrency === undefined ? WORKERS_PER_NODE : Math.ceil(Math.min(concurrency, MAX_MAP_CONCURRENCY) / nodes.length)
  const slots = nodes.flatMap(({ peer, capabilities }) =>
    Array.from({ length: needs.devices === undefined ? share : weightOf(capabilities, needs) }, (_, slot) => ({ peer, slot }))
  )
  const depth = chain.filter(link => link.startsWith(`${actor}/map/`)).length
  const prefix = 'map/'.repeat(1 + depth)
  // A fenced actor cannot be pinned.
  if (kind?.fenced) return slots.map((_, index) => ({ key: `${prefix}${index}` }))
  return slots
    .sort((a, b) => a.slot - b.slot)
    .map(({ peer, slot }) => ({ key: `${prefix}${peer.slice(-PEER_SUFFIX_LENGTH)}/${slot}`, node: peer }))
}
