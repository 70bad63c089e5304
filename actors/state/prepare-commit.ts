import { ActorError } from '../../common/index.ts'
import { isPlain } from '../values.ts'
import { deepCopy, replaceContents, sameContents, sameValue } from './containers.ts'
import { type ParseResult, parseState } from './parse-state.ts'
import { Savepoint } from './savepoint.ts'
import { describeIssue, type StandardSchema } from './schema.ts'
import { type Commit, decodeFields, dropUndefinedFields, type StateTracker } from './state-tracker.ts'

export interface CommitSource {
  /** `name/key` of the actor. */
  name: string
  schema: StandardSchema
  kept: StateTracker
  /** Holds the state that handlers see. */
  holder: { state: unknown }
  /** Wraps the encoding of the state, so that the caller can choose the error for a state that is not serializable. */
  encode<T>(run: () => T): T
  warn(message: string): void
}

/** The warnings that have been logged for each schema. */
const warned = new WeakMap<StandardSchema, Set<string>>()

/**
 * Validates a changed state, and gives it the form that it would have after a passivation.
 *
 * @param isAtRest - whether no handler or loop is using the state
 * @returns undefined if nothing has changed, and a promise only if the schema is asynchronous
 * @throws ActorError if the state does not match the schema, TooLargeError
 */
export function prepareCommit(source: CommitSource, isAtRest: () => boolean): Commit | undefined | Promise<Commit> {
  const { name, schema, kept, holder, encode } = source
  if (kept.matches(holder.state)) return kept.atRest || !isAtRest() ? undefined : finish(source, undefined, true)
  const fields = encode(() => kept.changes(holder.state))
  if (fields === undefined) return finish(source, undefined, isAtRest())

  const accept = (result: ParseResult, validated: unknown, savepoint?: Savepoint): Commit => {
    if (result.issues !== undefined)
      throw new ActorError(`${describeIssue(`invalid state of ${name}`, result)}; the changes were rolled back`)
    // What has changed in the meantime belongs to the next commit.
    if (savepoint?.matches(holder.state) === false) return { fields, savepoint, atRest: false }
    const { state, unknownFields, isValid } = result.value
    if (unknownFields.length > 0) {
      const field = JSON.stringify(unknownFields[0]!.slice(0, 80))
      warnOnce(source, 'unknown', `${name} has written the field ${field}, which it will not see after a passivation; add it to the schema`)
    }
    if (state === validated || !isValid) return finish(source, fields, isAtRest())
    const edits: Edit[] = []
    holder.state = planUpdate(kept.ownership.separate(holder.state, isAtRest()), state, edits)
    for (const [target, contents] of edits) replaceContents(target, contents)
    return finish(
      source,
      encode(() => kept.changes(holder.state)),
      isAtRest()
    )
  }

  const result = parseState(schema, holder.state)
  if (!(result instanceof Promise)) return accept(result, holder.state)
  // The state may change while the schema runs, so the verdict must be about a copy of what is committed.
  const savepoint = new Savepoint(holder.state)
  const copy = decodeFields({ version: 1, fields }).value
  return Promise.all([parseState(schema, copy), result]).then(([verdict]) => accept(verdict, copy, savepoint))
}

function finish(source: CommitSource, fields: Commit['fields'], atRest: boolean): Commit {
  const { name, kept, holder } = source
  const state = kept.ownership.separate(holder.state, atRest)
  dropUndefinedFields(state)
  holder.state = state
  if (kept.ownership.hasShared) {
    const advice = 'copy a constant with structuredClone() before you put it into the state'
    warnOnce(source, 'shared', `${name} has stored an object that another activation has stored and may have changed; ${advice}`)
  }
  return { fields, savepoint: new Savepoint(state), atRest }
}

type Edit = [target: object, contents: object]

/**
 * Returns a value that equals `wanted` once `edits` are applied. It reuses the objects of `target`, because a `run` loop may hold them.
 * The edits come last because `wanted` may contain those objects too.
 */
function planUpdate(target: unknown, wanted: unknown, edits: Edit[]): unknown {
  const update = (from: unknown, to: unknown): unknown => planUpdate(from, to, edits)
  if (sameValue(target, wanted)) return target
  let contents: object
  if (Array.isArray(target) && Array.isArray(wanted)) contents = wanted.map((item, i) => update(target[i], item))
  else if (target instanceof Map && wanted instanceof Map)
    contents = new Map([...wanted].map(([key, item]) => [key, update(target.get(key), item)]))
  else if (isPlain(target) && isPlain(wanted)) {
    const own = (name: string): unknown => (Object.hasOwn(target, name) ? target[name] : undefined)
    contents = Object.fromEntries(Object.entries(wanted).map(([name, item]) => [name, update(own(name), item)]))
  } else return deepCopy(wanted)
  if (sameContents(target, contents)) return target
  if (!Object.isExtensible(target)) return contents
  edits.push([target, contents])
  return target
}

function warnOnce({ schema, warn }: CommitSource, topic: string, message: string): void {
  const topics = warned.get(schema) ?? new Set()
  if (!topics.has(topic)) warn(message)
  warned.set(schema, topics.add(topic))
}
