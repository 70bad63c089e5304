import { parseJson } from './json.ts'
/** What an actor's code put into an error, as JSON. */
export interface ErrorDetails {
  /** The fields that it added to an error of a gradmesh class. */
  fields?: Record<string, unknown>
  /** The name, message and fields of the error's `cause`. */
  cause?: Record<string, unknown>
}

/** The fields of an error may have this many characters of JSON, and so may those of its cause. */
const MAX_FIELD_CHARACTERS = 8192
const MAX_MESSAGE_LENGTH = 2000
const MAX_DEPTH = 16
/** Every gradmesh error has these. */
const STANDARD_FIELDS = ['retryable', 'overloaded', 'exitCode']

const shared = new WeakMap<Error, ErrorDetails>()

/** Makes an error take its own fields and its cause along to other processes. */
export function shareDetails<E extends Error>(error: E): E {
  const fields = jsonFields(error, STANDARD_FIELDS)
  const details: ErrorDetails = Object.keys(fields).length > 0 ? { fields } : {}
  if (isObject(error.cause)) {
    const { name, message } = error.cause
    const text = (value: unknown, absent: string) => (typeof value === 'string' ? value.slice(0, MAX_MESSAGE_LENGTH) : absent)
    details.cause = { name: text(name, 'Error'), message: text(message, ''), ...jsonFields(error.cause, []) }
  }
  if (Object.keys(details).length > 0) shared.set(error, details)
  return error
}

export function detailsOf(error: Error): ErrorDetails | undefined {
  return shared.get(error)
}

/** Gives an error the details that another process has sent, which are not trusted. */
export function withDetails<E extends Error>(error: E, details: unknown): E {
  if (!isObject(details)) return error
  const { fields, cause } = details
  if (isObject(fields)) Object.assign(error, jsonFields(fields, STANDARD_FIELDS))
  if (isObject(cause) && typeof cause['name'] === 'string' && typeof cause['message'] === 'string') {
    const value = Object.assign(new Error(cause['message']), { name: cause['name'] }, jsonFields(cause, []))
    // This process's stack says nothing about where it was thrown.
    value.stack = `${value.name}: ${value.message}`
    Object.defineProperty(error, 'cause', { value, writable: true, configurable: true })
  }
  return shareDetails(error)
}

/** Returns the details as the text field of a message between nodes. */
export function encodeDetails(details: ErrorDetails | undefined): string | undefined {
  return details && JSON.stringify(details)
}

export function decodeDetails(text: string | undefined): ErrorDetails | undefined {
  try {
    return text === undefined ? undefined : parseJson(text)
  } catch {
    // The error itself is still worth reporting.
    return undefined
  }
}

/** Copies the own fields that JSON represents exactly, as far as they fit. It runs no getters. */
function jsonFields(source: object, except: readonly string[]): Record<string, unknown> {
  const fields: Record<string, unknown> = {}
  let room = MAX_FIELD_CHARACTERS
  for (const [name, { value, enumerable }] of Object.entries(Object.getOwnPropertyDescriptors(source))) {
    const isReserved = name in Error.prototype || name === 'stack' || name === 'cause' || except.includes(name)
    if (!enumerable || isReserved || !isJson(value, 0, { items: room })) continue
    const text = JSON.stringify(value)
    if (name.length + text.length > room) continue
    room -= name.length + text.length
    fields[name] = parseJson(text)
  }
  return fields
}

function isJson(value: unknown, depth: number, budget: { items: number }): boolean {
  if (--budget.items < 0 || depth > MAX_DEPTH) return false
  if (!isObject(value)) return value === null || typeof value === 'string' || typeof value === 'boolean' || Number.isFinite(value)
  if (Array.isArray(value)) return value.every(item => isJson(item, depth + 1, budget))
  if (Object.getPrototypeOf(value) !== Object.prototype) return false
  const properties = Object.values(Object.getOwnPropertyDescriptors(value))
  return properties.every(({ get, value: item }) => get === undefined && (item === undefined || isJson(item, depth + 1, budget)))
}

function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === 'object' && value !== null
}
