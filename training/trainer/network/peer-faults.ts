// A transfer counts as stalled when a channel has delivered no byte for 12 to 15 s, when the native TCP allreduce has had no
// acknowledgement for 10 s, or when a channel has not opened after 20 s. Idle channels send heartbeats, so neither a slow link nor a busy
// peer stalls.
import { type Clock, pause } from '../../../common/index.ts'
import type { BulkEndpoint } from '../../../mesh/bulk/index.ts'
import type { PeerAddress } from './peers.ts'

/** A peer is unreachable when no probe has been answered for this long. */
const PROBE_TIMEOUT_MS = 6000
const RETRY_DELAY_MS = 500
/** At most this many hosts are probed among the suspects, and as many among the others. */
const MAX_PROBED_HOSTS = 3
/** Reports about one peer that are closer together than this describe the same stall, such as that of its channel and of an allreduce. */
const SAME_STALL_MS = 9000
/** A second stall with the same peer within this time counts as unreachable, even if the peer answers probes. */
const REPEAT_WINDOW_MS = 120_000

/** Another trainer of the job. */
export type JobPeer = PeerAddress & { node: string }

/** What a trainer has found out about its connections. */
export interface Diagnosis {
  unreachable: string[]
  /** Trainers on other nodes that answered a probe. They show that this trainer's own host is healthy. */
  reachable: string[]
  reason: string
}

export interface PeerFaultsInit {
  endpoint: Pick<BulkEndpoint, 'probe'>
  clock: Clock
  /** Stretches a timeout on an overloaded machine, where healthy peers answer late. */
  scaled?(timeoutMs: number): number
  /** This trainer's node. */
  node: string
  /** Returns the other trainers of the job. */
  peers(): readonly JobPeer[]
  /** Asks the coordinator to evict either the unreachable trainers or this one. */
  requestEviction(diagnosis: Diagnosis): void
}

/**
 * Finds out which host is at fault when a transfer has missed its deadline or a connection cannot be made.
 *
 * Both ends of a broken connection see the same symptom, so neither report identifies the broken host. This trainer therefore sends large
 * packets to the suspect and to trainers on other hosts. If the others answer, the suspect is at fault. If none does, this host is. If the
 * suspect answers too, the fault has passed or affected one connection only, and no trainer is evicted unless it happens again.
 *
 * A probe alone never evicts anybody, because it can time out on a link that is merely slow.
 */
export class PeerFaults {
  readonly #init: PeerFaultsInit
  /** When each peer last stalled, and whether it had also stalled shortly before. */
  readonly #stalls = new Map<string, { at: number; repeated: boolean }>()
  /** The peers that wait for a diagnosis, each with its symptom. */
  readonly #suspects = new Map<string, string>()
  #diagnosing = false
  #probation: { passed: boolean; running: boolean } | undefined

  constructor(init: PeerFaultsInit) {
    this.#init = init
  }

  /** Whether this trainer has reached all the targets of its current probation. */
  get probationPassed(): boolean {
    return this.#probation?.passed ?? false
  }

  /** Probes the trainers that an evicted host must reach before it may rejoin. Call it with the `probe` field of every heartbeat reply. */
  followProbation(targets: readonly PeerAddress[] | undefined): void {
    this.#probation = targets && (this.#probation ?? { passed: false, running: false })
    const probation = this.#probation
    if (targets === undefined || probation === undefined || probation.running || probation.passed) return
    probation.running = true
    void Promise.all(targets.map(target => this.#answers(target))).then(answers => {
      probation.passed = answers.every(Boolean)
      probation.running = false
    })
  }

  /** Reports that data does not get through to these trainers. */
  report(trainers: readonly string[], reason: string): void {
    const now = this.#init.clock.now()
    for (const [trainer, { at }] of this.#stalls) if (now - at > REPEAT_WINDOW_MS) this.#stalls.delete(trainer)
    for (const trainer of trainers) {
      const last = this.#stalls.get(trainer)
      if (last !== undefined && now - last.at < SAME_STALL_MS) continue
      this.#stalls.set(trainer, { at: now, repeated: last !== undefined })
      this.#suspects.set(trainer, reason)
    }
    if (!this.#diagnosing) void this.#diagnoseAll()
  }

  async #diagnoseAll(): Promise<void> {
    this.#diagnosing = true
    while (this.#suspects.size > 0) {
      const suspects = new Map(this.#suspects)
      this.#suspects.clear()
      await this.#diagnose(suspects)
    }
    this.#diagnosing = false
  }

  async #diagnose(symptoms: ReadonlyMap<string, string>): Promise<void> {
    const peers = this.#init.peers()
    const suspects = onePerHost(peers.filter(peer => symptoms.has(peer.trainer)))
    if (suspects.length === 0) return
    const taken = new Set([this.#init.node, ...suspects.map(peer => peer.node)])
    const probed = [...suspects, ...onePerHost(peers.filter(peer => !taken.has(peer.node)))]
    const answers = await Promise.all(probed.map(peer => this.#answers(peer)))
    const repeated = suspects.some(({ trainer }) => this.#stalls.get(trainer)?.repeated)
    const failed = probed.filter(({ trainer }, i) => !answers[i] || (repeated && this.#stalls.has(trainer)))
    const confirmed = suspects.filter(peer => failed.includes(peer))
    if (confirmed.length === 0) return
    const reachable = probed.filter(peer => !failed.includes(peer) && peer.node !== this.#init.node)
    // The other failures only serve as evidence against this host. If it is healthy, a failed probe is no reason to evict those peers.
    const unreachable = reachable.length > 0 ? confirmed : failed
    this.#init.requestEviction({
      unreachable: unreachable.map(peer => peer.trainer),
      reachable: reachable.map(peer => peer.trainer),
      reason: symptoms.get(confirmed[0]!.trainer)!
    })
  }

  /** Probes a peer until it answers or the time is up. */
  async #answers({ trainer, endpoints }: PeerAddress): Promise<boolean> {
    const { endpoint, clock } = this.#init
    const timeout = new AbortController()
    const cancel = clock.setTimer(this.#init.scaled?.(PROBE_TIMEOUT_MS) ?? PROBE_TIMEOUT_MS, () => timeout.abort())
    const { signal } = timeout
    try {
      while (!signal.aborted) {
        try {
          await endpoint.probe(trainer, endpoints, { signal })
          return true
        } catch {
          // The symptom that led to the probe is what gets reported. The pause only rejects when the time is up, which ends the loop.
          await pause(clock, RETRY_DELAY_MS, signal).catch(() => {})
        }
      }
      return false
    } finally {
      cancel()
    }
  }
}

function onePerHost(peers: readonly JobPeer[]): JobPeer[] {
  return [...new Map(peers.map(peer => [peer.node, peer])).values()].slice(0, MAX_PROBED_HOSTS)
}
