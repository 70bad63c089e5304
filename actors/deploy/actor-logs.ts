import { inspect } from 'node:util'
import type { Logger } from '../../common/index.ts'
import { parseAddress } from '../address.ts'
import type { LogRequest } from '../sandbox/index.ts'

/** Lines retained per actor. */
const MAX_LINES = 200
/** Actors whose lines are retained. */
const MAX_ACTORS = 1000

export interface Line {
  /** Milliseconds since 1970. */
  time: number
  level: LogRequest['level']
  text: string
  /** The address or name under which the line is stored. Only the lines of `NAME/` have it. */
  actor?: string
}

/** Returns the names to read for the log of `NAME/KEY`, or of `NAME/`, which stands for all keys. @throws InvalidParametersError */
export function logNamesOf(address: string): { actor: string; names: string[] } {
  const allKeys = isAllKeys(address)
  const { actor } = parseAddress(allKeys ? `${address}any` : address)
  return { actor, names: allKeys ? [address] : [address, actor] }
}

function isAllKeys(name: string): boolean {
  return /^[^/]+\/$/.test(name)
}

function allKeysOf(name: string): string {
  return `${name.split('/', 1)[0]}/`
}

/**
 * Holds the recent log lines of this node's actors for `mesh logs`. Lines are stored by address, or by actor name alone if it is unknown
 * which activation wrote them.
 */
export class ActorLogs {
  readonly #lines = new Map<string, Line[]>()
  readonly #followers = new Map<string, Set<(line: Line) => void>>()

  add(name: string, level: Line['level'], text: string): void {
    const line: Line = { time: Date.now(), level, text }
    const lines = this.#lines.get(name) ?? []
    // Reinserting orders the map by last use, so the actor that has been silent the longest is evicted first.
    this.#lines.delete(name)
    this.#lines.set(name, lines)
    lines.push(line)
    if (lines.length > MAX_LINES) lines.shift()
    if (this.#lines.size > MAX_ACTORS) this.#lines.delete(this.#lines.keys().next().value as string)
    for (const follower of this.#followers.get(name) ?? []) follower(line)
    for (const follower of this.#followers.get(allKeysOf(name)) ?? []) follower({ ...line, actor: name })
  }

  /** Wraps `logger` so that its lines are also recorded for the actor `name`. */
  wrap(name: string, logger: Logger): Logger {
    const writer = (level: Line['level']) => (message: string, fields?: Record<string, unknown>) => {
      logger[level](message, fields)
      // Untyped code may pass an error or another value as the message.
      const summary = typeof message === 'string' ? message : inspect(message)
      const text = fields === undefined ? summary : `${summary} ${inspect(fields, { breakLength: Number.POSITIVE_INFINITY })}`
      this.add(name, level, text.slice(0, 2000))
    }
    return {
      debug: writer('debug'),
      info: writer('info'),
      warn: writer('warn'),
      error: writer('error'),
      child: component => this.wrap(name, logger.child(component))
    }
  }

  /** Returns the lines of these addresses and names, oldest first. */
  get(names: string[]): Line[] {
    const ofAllKeys = (name: string): Line[] =>
      [...this.#lines].flatMap(([actor, lines]) => (allKeysOf(actor) === name ? lines.map(line => ({ ...line, actor })) : []))
    return names.flatMap(name => (isAllKeys(name) ? ofAllKeys(name) : (this.#lines.get(name) ?? []))).sort((a, b) => a.time - b.time)
  }

  /** Calls `follower` with each new line. Returns a function that unsubscribes. */
  on(name: string, follower: (line: Line) => void): () => void {
    const followers = this.#followers.get(name) ?? new Set()
    this.#followers.set(name, followers.add(follower))
    return () => {
      followers.delete(follower)
      if (followers.size === 0) this.#followers.delete(name)
    }
  }
}
