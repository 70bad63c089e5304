import { detailsOf, type ErrorDetails, withDetails } from './error-details.ts'

/** The options that every gradmesh error accepts. */
export interface GradmeshErrorOptions extends ErrorOptions {
  /** Whether the same call may succeed later without a change on the caller's side. */
  retryable?: boolean
}

/**
 * The base class of all gradmesh errors. `name` is stable and is preserved between processes. `message` is one line that says what to do.
 */
export class GradmeshError extends Error {
  static override name = 'GradmeshError'
  override name = 'GradmeshError'
  /** The default of `retryable` for errors of this class. */
  protected static retryable = false
  /** The same call may succeed later. */
  readonly retryable: boolean
  /** The receiver refused because it is full. */
  readonly overloaded: boolean = false
  /** The exit code of the `mesh` command if it fails with this error. */
  readonly exitCode: number = 1

  constructor(message: string, options: GradmeshErrorOptions = {}) {
    super(message, options)
    this.retryable = options.retryable ?? new.target.retryable
  }
}

/** A user or caller gave an invalid flag, file or value. Nothing was executed. */
export class InvalidParametersError extends GradmeshError {
  static override name = 'InvalidParametersError'
  override name = 'InvalidParametersError'
  override readonly exitCode = 2
}

/** A file, frame or record does not have the expected format. The message names the input and the position. */
export class MalformedError extends GradmeshError {
  static override name = 'MalformedError'
  override name = 'MalformedError'
  override readonly exitCode = 2
}

/** The peer cannot be reached. Nothing was sent. */
export class UnreachableError extends GradmeshError {
  static override name = 'UnreachableError'
  override name = 'UnreachableError'
  protected static override retryable = true
}

/** The request did not reach its receiver. Nothing was executed. */
export class NotDeliveredError extends GradmeshError {
  static override name = 'NotDeliveredError'
  override name = 'NotDeliveredError'
  protected static override retryable = true
}

/** The request was sent and no reply came: it may or may not have been executed. */
export class OutcomeUnknownError extends GradmeshError {
  static override name = 'OutcomeUnknownError'
  override name = 'OutcomeUnknownError'
}

/** The receiver's queue is full. Nothing was executed; try again later or slow down. */
export class OverloadedError extends GradmeshError {
  static override name = 'OverloadedError'
  override name = 'OverloadedError'
  override readonly overloaded = true
  protected static override retryable = true
}

/** The sender belongs to an older generation or epoch. It must stop and learn the current one. */
export class FencedError extends GradmeshError {
  static override name = 'FencedError'
  override name = 'FencedError'
}

/** The peer is not, or no longer, admitted to this mesh. */
export class AdmissionError extends GradmeshError {
  static override name = 'AdmissionError'
  override name = 'AdmissionError'
  override readonly exitCode = 2
}

/** The other side uses an incompatible version of a protocol. */
export class VersionError extends GradmeshError {
  static override name = 'VersionError'
  override name = 'VersionError'
}

/** No actor, method, job or record has that name. */
export class NotFoundError extends GradmeshError {
  static override name = 'NotFoundError'
  override name = 'NotFoundError'
  override readonly exitCode = 2
}

/** A value is larger than the limit named in the message. */
export class TooLargeError extends GradmeshError {
  static override name = 'TooLargeError'
  override name = 'TooLargeError'
  override readonly exitCode = 2
}

/** The deadline passed before a reply came. */
export class DeadlineError extends GradmeshError {
  static override name = 'DeadlineError'
  override name = 'DeadlineError'
  protected static override retryable = true
}

/** A majority of a group's voters did not respond. Nothing was decided. */
export class NoQuorumError extends GradmeshError {
  static override name = 'NoQuorumError'
  override name = 'NoQuorumError'
  protected static override retryable = true
}

/** The caller's signal was aborted. */
export class AbortedError extends GradmeshError {
  static override name = 'AbortedError'
  override name = 'AbortedError'
}

/** An actor's process exited while calls were in progress. */
export class CrashedError extends GradmeshError {
  static override name = 'CrashedError'
  override name = 'CrashedError'
  protected static override retryable = true
}

/**
 * An actor's own code threw, or produced a result or state that is not serializable. The message names the method and the problem. The
 * turn's changes to persistent state are rolled back. `cause` has the name, the message and the JSON fields of the exception.
 */
export class ActorError extends GradmeshError {
  static override name = 'ActorError'
  override name = 'ActorError'
}

/** A chain of calls came back to an actor that is in the middle of a turn of that chain. Nothing was executed. */
export class DeadlockError extends GradmeshError {
  static override name = 'DeadlockError'
  override name = 'DeadlockError'
}

/** Another process holds the lock of this folder, port or device. */
export class InUseError extends GradmeshError {
  static override name = 'InUseError'
  override name = 'InUseError'
  override readonly exitCode = 2
}

const classes = [
  GradmeshError,
  InvalidParametersError,
  MalformedError,
  UnreachableError,
  NotDeliveredError,
  OutcomeUnknownError,
  OverloadedError,
  FencedError,
  AdmissionError,
  VersionError,
  NotFoundError,
  TooLargeError,
  DeadlineError,
  NoQuorumError,
  AbortedError,
  CrashedError,
  ActorError,
  DeadlockError,
  InUseError
] as const

const byName = new Map<string, (typeof classes)[number]>(classes.map(c => [c.name, c]))

/** The names of all error classes, for documentation and tests. */
export const errorNames: readonly string[] = classes.map(c => c.name)

/** The form in which an error is sent between processes. */
export interface WireError {
  name: string
  message: string
  retryable: boolean
  /** Only an error from an actor's code has them. */
  details?: ErrorDetails | undefined
}

/** Serializes `error` without its stack. Errors of other classes become a plain `GradmeshError`. */
export function toWireError(error: unknown): WireError {
  if (error instanceof GradmeshError) {
    const details = detailsOf(error)
    return { name: error.name, message: error.message, retryable: error.retryable, ...(details && { details }) }
  }
  const message = error instanceof Error ? error.message : String(error)
  return { name: 'GradmeshError', message: message.slice(0, 2000), retryable: false }
}

/** Deserializes an error. An unknown name becomes a plain `GradmeshError`. */
export function fromWireError(wire: WireError): GradmeshError {
  const Class = byName.get(wire.name) ?? GradmeshError
  return withDetails(new Class(wire.message, { retryable: wire.retryable }), wire.details)
}
