import { z } from 'zod'
import { checkFormatVersion, type Logger, NoQuorumError } from '../../common/index.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import { decodeValue, encodeCanonical } from '../values.ts'
import { type Elector, electorsOf, firstPartitionVoters, firstVoters, hasQuorum } from './epoch-electorate-core.ts'
import { isPartition } from './partitions/partition-core.ts'

/** The kind of the replicated records that exclude or readmit a node. The key is the node's peer id. */
const KIND = 'elector'
const FORMAT_VERSION = 1
const RECORD_TTL_MS = 7 * 86_400_000
/** An elector that has been unreachable for this long is excluded, so that lost nodes do not add up until no quorum is left. */
const EXCLUDE_AFTER_MS = 10_000
/** Unreachable electors are excluded only if this many remain. A smaller electorate would not tolerate the next failure. */
const MIN_ELECTORS = 3

const recordSchema = z.looseObject({ version: z.unknown() })

export interface ElectorateInit {
  mesh: RuntimeMesh
  logger: Logger
  /** Returns the live members that are not about to stop. */
  staying(): string[]
}

/** Tracks and updates the nodes that vote on new fenced actors. epoch-electorate-core.ts explains the rules. */
export class Electorate {
  readonly #init: ElectorateInit
  /** When each unreachable elector was first found unreachable. */
  #unreachableSince = new Map<string, number>()

  constructor(init: ElectorateInit) {
    this.#init = init
    init.mesh.records.define(KIND, { owner: 'any', kept: true })
  }

  /** Returns the peer ids of all electors, including unreachable ones. */
  peers(): string[] {
    return electorsOf(this.#members()).map(elector => elector.peer)
  }

  /** Returns the unreachable electors if the others are no quorum, and an empty list otherwise. */
  blockedBy(): string[] {
    const electors = electorsOf(this.#members())
    return hasQuorum(electors) ? [] : unreachable(electors)
  }

  /**
   * Returns the nodes that vote on the first epoch of an actor or a partition, and how many of them must agree.
   *
   * @throws NoQuorumError if the actor may have been created by nodes that this node cannot reach
   */
  firstVoters(name: string): { voters: string[]; quorum: number } {
    const electors = electorsOf(this.#members())
    const found = (isPartition(name) ? firstPartitionVoters : firstVoters)(name, electors)
    if (found !== undefined) return found
    const missing = unreachable(electors).map(peer => this.#init.mesh.hostName(peer))
    const reachable = `${electors.length - missing.length} of ${electors.length} voting nodes are reachable`
    throw new NoQuorumError(`${name} cannot be created because only ${reachable}; start or reconnect ${missing.join(', ')}`)
  }

  /** Readmits nodes that have returned and excludes those that stay unreachable. Call it periodically with a monotonic time. */
  update(nowMs: number): void {
    if (this.#init.mesh.isClient) return
    const members = this.#members()
    const electors = electorsOf(members)
    const absent = unreachable(electors)
    this.#unreachableSince = new Map(absent.map(peer => [peer, this.#unreachableSince.get(peer) ?? nowMs]))
    if (!hasQuorum(electors)) return
    for (const { peer, alive, excluded } of members) {
      if (excluded && alive && this.#init.staying().includes(peer)) this.#write(peer, false)
    }
    if (electors.length - absent.length < MIN_ELECTORS) return
    for (const [peer, since] of this.#unreachableSince) if (nowMs - since >= EXCLUDE_AFTER_MS) this.#write(peer, true)
  }

  /** Excludes this node, which is about to stop, unless no other node stays. */
  retire(): void {
    const { mesh, staying } = this.#init
    if (staying().every(peer => peer === mesh.peer)) return
    // The nodes that stay may be no quorum without this one, so the unreachable electors go first.
    const electors = electorsOf(this.#members())
    if (hasQuorum(electors)) for (const peer of unreachable(electors)) this.#write(peer, true)
    this.#write(mesh.peer, true)
  }

  /** Excludes nodes without a quorum, because the user has declared them lost. Live nodes take their place. */
  declareLost(lost: readonly string[]): void {
    for (const { peer, alive, excluded } of this.#members()) {
      if (alive ? excluded : lost.includes(peer)) this.#write(peer, !alive)
    }
  }

  /** Returns all members that have not left, including those that this node knew before a restart and has not met since. */
  #members(): Elector[] {
    const { mesh } = this.#init
    const alive = new Set(mesh.alive())
    const known = [...mesh.members().filter(member => member.state !== 'left'), ...mesh.missing().map(peer => ({ peer, epoch: 0 }))]
    return known.map(({ peer, epoch }) => ({ peer, alive: alive.has(peer), started: epoch, excluded: this.#isExcluded(peer) }))
  }

  #isExcluded(peer: string): boolean {
    const record = this.#init.mesh.records.get(KIND, peer)
    if (record === undefined) return false
    try {
      const value = recordSchema.parse(decodeValue(record.payload, 'elector record'))
      checkFormatVersion('the elector record', value.version, FORMAT_VERSION)
      return value['excluded'] === true
    } catch (error) {
      // Counting a node can only make a quorum harder to reach, so it is the safe default.
      this.#init.logger.debug(`ignoring the elector record of ${peer}: ${(error as Error).message}`)
      return false
    }
  }

  #write(peer: string, excluded: boolean): void {
    const { mesh, logger } = this.#init
    try {
      mesh.records.put(KIND, peer, encodeCanonical({ version: FORMAT_VERSION, excluded }, 'elector record'), { ttl: RECORD_TTL_MS })
    } catch (error) {
      logger.warn(`cannot ${excluded ? 'exclude' : 'readmit'} ${mesh.hostName(peer)} as a voter: ${(error as Error).message}`)
    }
  }
}

function unreachable(electors: readonly Elector[]): string[] {
  return electors.filter(elector => !elector.alive).map(elector => elector.peer)
}
