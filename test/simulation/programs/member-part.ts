import { membershipStep } from '../../../mesh/membership/core.ts'
import { type MembershipSettings, resolveSettings } from '../../../mesh/membership/settings.ts'
import { createMembershipState, type MembershipEvent, type MembershipMessage } from '../../../mesh/membership/state.ts'
import type { Host } from '../../../mesh/simulation/index.ts'

export interface MemberPartInit {
  settings?: Partial<MembershipSettings> | undefined
  /** A broken variant that replaces the real step, for a checker to catch. */
  step?: typeof membershipStep | undefined
  /** Peers that every node joins when it starts. */
  seeds: string[]
  /** Called when a member joins, leaves or is suspected. */
  changed?(change: string, peer: string): void
}

/** The membership core as a component of a node's program. The checkers observe every change as `member`. */
export class MemberPart {
  /** The live members, including this node, in the order in which they joined. */
  readonly alive: Set<string>
  readonly #host: Host
  readonly #init: MemberPartInit
  readonly #state

  constructor(host: Host, init: MemberPartInit) {
    this.#host = host
    this.#init = init
    this.alive = new Set([host.name])
    this.#state = createMembershipState({ self: host.name, epoch: host.bootCount, settings: resolveSettings(init.settings) })
  }

  start(): void {
    this.run({ type: 'start' })
    this.run({ type: 'join', peers: this.#init.seeds.filter(p => p !== this.#host.name) })
  }

  receive(from: string, message: MembershipMessage): void {
    this.run({ type: 'message', from, message })
  }

  run(event: MembershipEvent): void {
    const host = this.#host
    const { step = membershipStep, changed = () => {} } = this.#init
    for (const effect of step(this.#state, event, { now: host.now(), random: host.random })) {
      switch (effect.type) {
        case 'send':
          host.send(effect.to, effect.message)
          break
        case 'setTimer':
          host.setTimer(effect.id, effect.delay)
          break
        case 'cancelTimer':
          host.cancelTimer(effect.id)
          break
        case 'notify': {
          const { peer, epoch, incarnation } = effect.member
          const { change } = effect
          host.observe('member', { change, peer, epoch, incarnation })
          if (change === 'dead' || change === 'left' || change === 'forgotten') this.alive.delete(peer)
          else this.alive.add(peer)
          changed(change, peer)
          break
        }
        case 'reconnect':
          // Simulated links need no dialling.
          break
      }
    }
  }
}
