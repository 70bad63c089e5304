import { type Clock, InvalidParametersError, type Logger, oneAtATime, type Rng, silentLogger } from '../../common/index.ts'
import { decodeMembership, encodeMembership } from './codec.ts'
import { membershipStep } from './core.ts'
import { MAX_ADDRESS_BYTES, MAX_ADDRESSES, type MemberRecord, type MemberState } from './record.ts'
import { type MembershipSettings, resolveSettings } from './settings.ts'
import { type Change, createMembershipState, isLive, type MembershipEvent, type MembershipState } from './state.ts'

/** This node's view of one member. */
export interface Member {
  peer: string
  state: MemberState
  /** Identifies a run of the member's process. It increases with each restart. */
  epoch: number
  incarnation: number
  /** Multiaddrs. */
  addresses: string[]
  /** Information about the member's software, which the membership protocol does not interpret. */
  version: Uint8Array
  /** The member's signature of {@link leaveBytes}, if it has left. */
  proof: Uint8Array
}

export interface MemberChange {
  change: Change
  member: Member
}

export interface MembershipPorts {
  clock: Clock
  random: Rng
  /**
   * Sends one message on a best-effort basis, dialing the peer if necessary. It must not block or throw. If the peer does not read, it must
   * drop messages instead of queueing them without bound.
   */
  send(peer: string, bytes: Uint8Array): void
  /** Makes one attempt to connect to a member that is considered dead. */
  reconnect?(peer: string, addresses: string[]): void
  /** Signs this node's leave notice. Without it, the notice is unsigned. */
  sign?(bytes: Uint8Array): Uint8Array | Promise<Uint8Array>
  /** Verifies another member's leave notice. Without it, every notice is trusted. */
  verify?(peer: string, bytes: Uint8Array, signature: Uint8Array): boolean | Promise<boolean>
}

export interface MembershipOptions {
  /** This node's peer id. */
  self: string
  /** Identifies this run of the process. It must be greater than in all earlier runs. @default milliseconds since 1970 */
  epoch?: number
  /** This node's multiaddrs, at most 8 of at most 256 bytes. */
  addresses?: string[]
  /** Information about this node's software, at most 256 bytes. The membership protocol does not interpret it. */
  version?: Uint8Array
  ports: MembershipPorts
  settings?: Partial<MembershipSettings>
  logger?: Logger
}

/** Returns the bytes that a member signs when it leaves. The signature is only valid for this epoch. */
export function leaveBytes(peer: string, epoch: number): Uint8Array {
  return new TextEncoder().encode(`gradmesh leave 1\n${peer}\n${epoch}`)
}

/** Tracks the members of a mesh by running the membership state machine and executing its effects. index.ts has an example. */
export class Membership {
  readonly self: string
  readonly #ports: MembershipPorts
  readonly #logger: Logger
  readonly #state: MembershipState
  readonly #listeners = new Set<(change: MemberChange) => void>()
  #cancelWake: () => void = () => {}
  #verifying = 0
  /** Runs an event. If a listener calls back into this object, the new event is queued until the current one has finished. */
  readonly #step = oneAtATime<MembershipEvent>(event => this.#execute(event))

  constructor(options: MembershipOptions) {
    this.self = options.self
    this.#ports = options.ports
    this.#logger = options.logger ?? silentLogger
    this.#state = createMembershipState({
      self: options.self,
      epoch: options.epoch ?? Date.now(),
      addresses: checkAddresses(options.addresses ?? []),
      version: options.version,
      settings: resolveSettings(options.settings)
    })
  }

  /** A membership does nothing until this is called. */
  start(): void {
    if (!this.#state.running && this.#state.self.state === 'alive') this.#step({ type: 'start' })
  }

  /** Stops without notifying other members, which will detect this node as failed. Use {@link leave} for a graceful exit. */
  stop(): void {
    this.#cancelWake()
    this.#state.running = false
  }

  /**
   * Handles a message from the admitted peer `from`.
   *
   * @throws MalformedError when it is not a membership message
   */
  receive(from: string, bytes: Uint8Array): void {
    const message = decodeMembership(bytes)
    if (this.#ports.verify !== undefined) {
      const leaves = message.records.filter(r => r.state === 'left')
      if (leaves.length > 0) {
        message.records = message.records.filter(r => r.state !== 'left')
        for (const record of leaves) void this.#verifyLeave(from, record)
      }
    }
    this.#step({ type: 'message', from, message })
  }

  async #verifyLeave(from: string, record: MemberRecord): Promise<void> {
    const known = this.#state.members.get(record.peer)
    // Skip a notice that is not new, or if too many are being verified. Gossip will deliver it again.
    if (known === undefined || known.state === 'left' || record.epoch < known.epoch || this.#verifying >= 64) return
    this.#verifying++
    try {
      if (await this.#ports.verify!(record.peer, leaveBytes(record.peer, record.epoch), record.proof)) {
        const { epoch, incarnation } = this.#state.members.get(from) ?? { epoch: 0, incarnation: 0 }
        this.#step({ type: 'message', from, message: { kind: 'news', epoch, incarnation, records: [record] } })
      } else this.#logger.warn('ignored a leave notice with an invalid signature', { peer: record.peer, from })
    } catch (error) {
      this.#logger.warn('cannot verify a leave notice', { peer: record.peer, from, error: String(error) })
    } finally {
      this.#verifying--
    }
  }

  /** Probes `peer` immediately. Call it when a connection to the peer closes or fails, which does not itself prove that the peer is dead. */
  hint(peer: string): void {
    this.#step({ type: 'hint', peer })
  }

  /** Suspects `peer` immediately. Call it when its connection has closed and its machine has then refused a new one. */
  refused(peer: string, { epoch, incarnation }: Pick<Member, 'epoch' | 'incarnation'>): void {
    this.#step({ type: 'refused', peer, epoch, incarnation })
  }

  /** Gives a suspect at least this much more time to answer, unless its port refuses connections. It has no effect on other members. */
  vouch(peer: string, forMs: number): void {
    this.#step({ type: 'vouch', peer, forMs })
  }

  /** Exchanges views with these peers, retrying for up to a minute until each of them answers. */
  join(peers: string[]): void {
    this.#step({ type: 'join', peers })
  }

  /** Sends a signed leave notice and stops. When it resolves, the messages have been passed to `send`. */
  async leave(): Promise<void> {
    const proof = await this.#ports.sign?.(leaveBytes(this.self, this.#state.self.epoch))
    this.#step({ type: 'leave', proof: proof ?? new Uint8Array(0) })
  }

  /** Announces this node's addresses if they have changed. */
  setAddresses(addresses: string[]): void {
    const checked = checkAddresses(addresses)
    if (checked.join() !== this.#state.self.addresses.join()) this.#step({ type: 'addresses', addresses: checked })
  }

  /** Returns the sorted ids of the alive and suspect members, including this node unless it has left. */
  alive(): string[] {
    const peers = this.#state.self.state === 'alive' ? [this.self] : []
    for (const m of this.#state.members.values()) if (isLive(m.state)) peers.push(m.peer)
    return peers.sort()
  }

  /** Returns all known members, including this node. Members that died or left are included until they are forgotten. */
  members(): Member[] {
    return [this.#state.self, ...this.#state.members.values()].map(toMember)
  }

  member(peer: string): Member | undefined {
    const m = peer === this.self ? this.#state.self : this.#state.members.get(peer)
    return m === undefined ? undefined : toMember(m)
  }

  /** @returns a function that ends the subscription */
  onChange(listener: (change: MemberChange) => void): () => void {
    this.#listeners.add(listener)
    return () => this.#listeners.delete(listener)
  }

  #execute(event: MembershipEvent): void {
    const { clock, random } = this.#ports
    const effects = membershipStep(this.#state, event, { now: clock.now(), random })
    for (const effect of effects) {
      switch (effect.type) {
        case 'send':
          this.#ports.send(effect.to, encodeMembership(effect.message))
          break
        case 'setTimer':
          this.#cancelWake()
          this.#cancelWake = clock.setTimer(effect.delay, () => this.#step({ type: 'timer', id: effect.id }))
          break
        case 'cancelTimer':
          this.#cancelWake()
          break
        case 'reconnect':
          this.#ports.reconnect?.(effect.peer, effect.addresses)
          break
        case 'notify':
          this.#notify({ change: effect.change, member: toMember(effect.member) })
          break
      }
    }
  }

  #notify(change: MemberChange): void {
    this.#logger.debug('member', { change: change.change, peer: change.member.peer })
    for (const listener of this.#listeners) {
      try {
        listener(change)
      } catch (error) {
        this.#logger.error('a membership listener failed', { error: String(error) })
      }
    }
  }
}

function toMember(m: MemberRecord): Member {
  const { peer, state, epoch, incarnation, version, proof } = m
  return { peer, state, epoch, incarnation, addresses: [...m.addresses], version, proof }
}

function checkAddresses(addresses: string[]): string[] {
  const wrong = addresses.find(a => a === '' || Buffer.byteLength(a) > MAX_ADDRESS_BYTES)
  if (wrong !== undefined) {
    throw new InvalidParametersError(
      `address '${wrong.slice(0, 80)}' has ${wrong.length} characters; expected 1 to ${MAX_ADDRESS_BYTES} bytes`
    )
  }
  return addresses.slice(0, MAX_ADDRESSES)
}
