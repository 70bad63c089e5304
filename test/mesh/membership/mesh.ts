import { createRng } from '../../../common/index.ts'
import { membershipStep } from '../../../mesh/membership/core.ts'
import { type MembershipSettings, resolveSettings } from '../../../mesh/membership/settings.ts'
import {
  createMembershipState,
  type MembershipEffect,
  type MembershipEvent,
  type MembershipMessage,
  type MembershipState
} from '../../../mesh/membership/state.ts'

/** Several membership cores with instant message delivery and a manual clock. */
export class SmallMesh {
  now = 0
  readonly states = new Map<string, MembershipState>()
  /** The changes in order, each as 'observer: change member'. */
  readonly changes: string[] = []
  readonly sent: { from: string; to: string; message: MembershipMessage }[] = []
  readonly reconnects: string[] = []
  /** The nodes that neither send nor receive. */
  readonly silent = new Set<string>()
  readonly #wake = new Map<string, number>()
  readonly #random = createRng('small mesh')

  add(name: string, options: { epoch?: number; addresses?: string[]; settings?: Partial<MembershipSettings> } = {}): MembershipState {
    const { epoch = 1, addresses = [`/memory/${name}`], settings = {} } = options
    const state = createMembershipState({ self: name, epoch, addresses, settings: resolveSettings(settings) })
    this.states.set(name, state)
    this.silent.delete(name)
    this.step(name, { type: 'start' })
    return state
  }

  /** Creates `names`, joins them through the first, and lets the membership converge. */
  grow(names: string[]): void {
    for (const name of names) this.add(name)
    for (const name of names.slice(1)) this.step(name, { type: 'join', peers: [names[0]!] })
    this.run(5000)
    this.changes.length = 0
    this.sent.length = 0
  }

  step(name: string, event: MembershipEvent): MembershipEffect[] {
    const state = this.states.get(name)!
    const effects = membershipStep(state, event, { now: this.now, random: this.#random })
    for (const effect of effects) {
      if (effect.type === 'send') {
        this.sent.push({ from: name, to: effect.to, message: effect.message })
        if (!this.silent.has(name) && !this.silent.has(effect.to) && this.states.has(effect.to)) {
          this.step(effect.to, { type: 'message', from: name, message: structuredClone(effect.message) })
        }
      } else if (effect.type === 'setTimer') this.#wake.set(name, this.now + effect.delay)
      else if (effect.type === 'cancelTimer') this.#wake.delete(name)
      else if (effect.type === 'notify') this.changes.push(`${name}: ${effect.change} ${effect.member.peer}`)
      else this.reconnects.push(`${name}: ${effect.peer} at ${effect.addresses.join()}`)
    }
    return effects
  }

  run(duration: number): void {
    const end = this.now + duration
    for (;;) {
      const [next] = [...this.#wake].filter(([name]) => !this.silent.has(name)).sort((a, b) => a[1] - b[1])
      if (next === undefined || next[1] > end) break
      this.now = Math.max(this.now, next[1])
      this.#wake.delete(next[0])
      this.step(next[0], { type: 'timer', id: 'wake' })
    }
    this.now = end
  }

  /** Returns the state of `peer` as `name` sees it. */
  sees(name: string, peer: string): string | undefined {
    return this.states.get(name)!.members.get(peer)?.state
  }
}
