import { InvalidParametersError } from '../common/index.ts'

/** Identifies one actor by the name of its definition and its key, written `name/key`. */
export interface Address {
  actor: string
  key: string
}

const namePattern = /^[a-z][a-z0-9-]{0,63}$/
const MAX_KEY = 256

/** @throws InvalidParametersError if the name is invalid, or the key is empty, too long or contains control characters */
export function address(actor: string, key: string): Address {
  // Untyped programs pass numeric ids. 7 and '7' name the same actor.
  if (typeof key === 'number' || typeof key === 'bigint') return address(actor, String(key))
  if (typeof actor !== 'string')
    throw new InvalidParametersError("an actor type has no name; pass the result of actor(), or { name: 'NAME' }")
  if (typeof key !== 'string')
    throw new InvalidParametersError(`the key of ${actor.slice(0, 80)} must be a string, not ${key === null ? 'null' : typeof key}`)
  if (!namePattern.test(actor)) {
    throw new InvalidParametersError(`actor name ${JSON.stringify(actor.slice(0, 80))}: use lower-case letters, digits and dashes`)
  }
  // biome-ignore lint/suspicious/noControlCharactersInRegex: the pattern exists to reject control characters
  if (key === '' || key.length > MAX_KEY || /[\x00-\x1f\x7f]/.test(key)) {
    throw new InvalidParametersError(`actor key ${JSON.stringify(key.slice(0, 80))}: use 1 to ${MAX_KEY} printable characters`)
  }
  return { actor, key }
}

export function formatAddress(a: Address): string {
  return `${a.actor}/${a.key}`
}

/** @throws InvalidParametersError if `text` is not `name/key` */
export function parseAddress(text: string): Address {
  const slash = text.indexOf('/')
  if (slash < 0) throw new InvalidParametersError(`invalid actor address ${JSON.stringify(text.slice(0, 80))}: write name/key`)
  return address(text.slice(0, slash), text.slice(slash + 1))
}
