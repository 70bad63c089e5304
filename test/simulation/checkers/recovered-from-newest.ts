import type { Observation, World } from '../../../mesh/simulation/index.ts'
import { type Checker, Violation } from './checker.ts'

interface Position {
  epoch: number
  seq: number
}

/** A forced recovery continues from the newest surviving replica, so it loses only the writes that no survivor holds. */
export class RecoveredFromNewest implements Checker {
  readonly name = 'a forced recovery goes on with the newest copy that is left'
  readonly #copies = new Map<string, Position>()
  #forced: { epoch: number; from: Position } | undefined

  observe({ node, kind, details }: Observation, world: World): void {
    if (kind === 'copy') this.#copies.set(node, details as unknown as Position)
    if (kind === 'forced') {
      const { epoch, from } = details as unknown as { epoch: number; from: Position }
      for (const [peer, held] of this.#copies) {
        if (!world.node(peer).up || held.epoch < from.epoch || (held.epoch === from.epoch && held.seq <= from.seq)) continue
        throw new Violation(this, `${peer} holds ${held.epoch}/${held.seq}, and the recovery continued from ${from.epoch}/${from.seq}`)
      }
      this.#forced = { epoch, from }
    }
    if (kind !== 'recovered' || this.#forced === undefined) return
    const { epoch, values } = details as { epoch: number; values: string[] }
    if (epoch === this.#forced.epoch + 1 && values.length !== this.#forced.from.seq)
      throw new Violation(this, `epoch ${epoch} found ${values.length} changes, not ${this.#forced.from.seq}`)
  }
}
