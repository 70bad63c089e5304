import { isPlain } from '../values.ts'
import { itemsOf, replaceContents, sameContents, sameItems, shallowCopy } from './containers.ts'

type Fields = Record<string, unknown>

/**
 * Records which values each object of a state holds. Comparing the state with it is far cheaper than encoding the state, and a rollback
 * puts the same objects back, so that references to them stay valid. Proxies would notice changes sooner, but `structuredClone` refuses
 * them, and they miss writes to an object that the actor's code created and still holds.
 */
export class Savepoint {
  readonly state: unknown
  /** A plain object takes a slot for itself, one for its keys and one for each value. Any other takes one for itself and one for its contents. */
  readonly #slots: unknown[] = []
  /** If the state is a plain object: the slot at which the objects of each of its fields begin. */
  readonly #fieldStarts: number[] = []

  /** @param state - must be serializable */
  constructor(state: unknown) {
    this.state = state
    this.#record(state, 0, [])
  }

  matches(state: unknown): boolean {
    return Object.is(state, this.state) && this.#firstChange(0, this.#slots.length) === undefined
  }

  /** Returns the names of the top-level fields that have not changed. */
  unchangedFields(state: unknown): Set<string> {
    if (!isPlain(state) || !isPlain(this.state)) return new Set()
    const [slots, starts] = [this.#slots, this.#fieldStarts]
    const isUnchanged = (name: string, i: number): boolean =>
      Object.is(state[name], slots[2 + i]) && this.#firstChange(starts[i]!, starts[i + 1] ?? slots.length) === undefined
    return new Set((slots[1] as Keys).names.filter(isUnchanged))
  }

  /** Undoes all changes in place. @throws TypeError if a changed object has been frozen, or a buffer has been detached */
  restore(): void {
    const slots = this.#slots
    let at = this.#firstChange(0, slots.length)
    while (at !== undefined) {
      const [object, saved] = [slots[at], slots[at + 1]]
      let next = at + 2
      if (saved instanceof Keys) replaceContents(object as Fields, Object.fromEntries(saved.names.map(name => [name, slots[next++]])))
      else replaceContents(object as object, saved as object)
      at = this.#firstChange(next, slots.length)
    }
  }

  /** @param lastKeys - the keys of the latest object at each depth, which the rows of a table can share */
  #record(value: unknown, depth: number, lastKeys: Keys[]): void {
    if (typeof value !== 'object' || value === null) return
    const slots = this.#slots
    if (!isPlain(value)) {
      slots.push(value, shallowCopy(value))
      for (const item of itemsOf(value)) this.#record(item, depth + 1, lastKeys)
      return
    }
    const names = Object.keys(value)
    const last = lastKeys[depth]
    lastKeys[depth] = last !== undefined && sameItems(last.names, names) ? last : new Keys(names)
    const start = slots.push(value, lastKeys[depth])
    for (const name of names) slots.push(value[name])
    for (let i = 0; i < names.length; i++) {
      if (depth === 0) this.#fieldStarts.push(slots.length)
      this.#record(slots[start + i], depth + 1, lastKeys)
    }
  }

  /** Returns the slot of the first changed object in a range. */
  #firstChange(start: number, end: number): number | undefined {
    const slots = this.#slots
    for (let at = start; at < end; at += 2) {
      const object = slots[at] as Fields
      const saved = slots[at + 1]
      if (saved instanceof Keys) {
        let count = 0
        for (const name in object) {
          if (name !== saved.names[count] || !Object.is(object[name], slots[at + 2 + count])) return at
          count++
        }
        if (count !== saved.names.length) return at
        at += count
      } else if (!sameContents(object, saved as object)) return at
    }
    return undefined
  }
}

class Keys {
  readonly names: string[]

  constructor(names: string[]) {
    this.names = names
  }
}
