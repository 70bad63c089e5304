import { isObject, itemsOf, replaceContents, sameItems, withItems } from './containers.ts'

/** One pass over an actor's state. An object that a pass meets twice is in two places. */
interface Pass {
  owner: Ownership | undefined
}

/** Marks an object that belongs to the definition, such as a default. */
const DEFINITION: Pass = { owner: undefined }

/** The pass that last met each object. */
const passes = new WeakMap<object, Pass>()

/**
 * Keeps the objects of one activation's state apart from those of its definition, of other actors, and of each other, as they are after
 * the state has been stored and loaded. All other objects keep their identity, because the actor's code may still hold them.
 */
export class Ownership {
  /** Whether the state has received an object from the state of another activation. */
  hasShared = false

  /** Copies a serializable value that the definition has produced, and that it may give to other actors too. */
  copy(value: unknown): unknown {
    return copy(value, { owner: this }, true)
  }

  /**
   * Replaces shared objects in a serializable state with copies, and returns the state.
   *
   * @param atRest - no handler or loop is using the state, so an object that it holds twice can be split too
   */
  separate(state: unknown, atRest: boolean): unknown {
    const pass: Pass = { owner: this }
    const visit = (value: unknown): unknown => {
      if (!isObject(value)) return value
      const last = passes.get(identityOf(value))
      if (last === pass) return atRest ? copy(value, pass, false) : value
      if (last !== undefined && last.owner !== this) {
        if (last !== DEFINITION) this.hasShared = true
        return copy(value, pass, false)
      }
      const items = itemsOf(value)
      // zod copies the top level of a default, so the default itself can be recognized only by what it holds.
      const mayBeDefault = last === undefined && atRest && items.some(item => isObject(item) && passes.get(identityOf(item)) === DEFINITION)
      const staysOutside = mayBeDefault || Object.isFrozen(value)
      if (!staysOutside) passes.set(identityOf(value), pass)
      const separated = items.map(visit)
      if (!staysOutside && sameItems(items, separated)) return value
      const replacement = withItems(value, separated)
      if (staysOutside || !Object.isExtensible(value)) return mark(replacement, pass)
      replaceContents(value, replacement)
      return value
    }
    return visit(state)
  }
}

function copy(value: unknown, pass: Pass, fromDefinition: boolean): unknown {
  if (!isObject(value)) return value
  if (fromDefinition) mark(value, DEFINITION)
  const items = itemsOf(value).map(item => copy(item, pass, fromDefinition))
  return mark(withItems(value, items), pass)
}

function mark(object: object, pass: Pass): object {
  passes.set(identityOf(object), pass)
  return object
}

/** Views of one buffer count as one object, except for Buffers, which Node.js cuts from a common pool. */
function identityOf(object: object): object {
  return ArrayBuffer.isView(object) && !Buffer.isBuffer(object) ? object.buffer : object
}
