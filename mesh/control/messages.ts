import { decodeDetails, encodeDetails, fromWireError, type GradmeshError, toWireError } from '../../common/index.ts'
import { bool, bytes, type Decoded, field, message, optional, string, uint32 } from '../../common/protobuf/index.ts'

const MAX_DEADLINE_MS = 2 ** 32 - 1
/** The maximum length of an error message on the wire, in characters. */
const MAX_ERROR_LENGTH = 4000

export const Request = message({
  protocol: field(1, string),
  payload: field(2, bytes),
  /** How long the caller waits for the reply, in milliseconds from receipt. 0 means no deadline. */
  deadline: field(3, uint32)
})
export type Request = Decoded<typeof Request>

export const Failure = message({
  name: field(1, string),
  message: field(2, string),
  retryable: field(3, bool),
  /** `ErrorDetails` as JSON. */
  details: optional(4, string)
})
export type Failure = Decoded<typeof Failure>

const Empty = message({})

/** One frame of a control stream. Exactly one field other than `id` is set. */
export const Frame = message({
  /** The request's number on this stream. A reply or a cancellation carries the number of its request. */
  id: field(1, uint32),
  request: optional(2, Request),
  reply: optional(3, bytes),
  failure: optional(4, Failure),
  cancel: optional(5, Empty),
  /** One item of a streamed reply. */
  item: optional(6, bytes),
  end: optional(7, Empty)
})

export function requestFrame(id: number, protocol: string, payload: Uint8Array, deadline: number): Uint8Array {
  const milliseconds = Number.isFinite(deadline) ? Math.min(MAX_DEADLINE_MS, Math.max(1, Math.round(deadline))) : 0
  return Frame.encode({ id, request: { protocol, payload, deadline: milliseconds } })
}

export function failureFrame(id: number, error: unknown): Uint8Array {
  const { name, message, retryable, details } = toWireError(error)
  return Frame.encode({ id, failure: { name, message: message.slice(0, MAX_ERROR_LENGTH), retryable, details: encodeDetails(details) } })
}

/** The error that a peer reported. */
export function errorOf(failure: Failure): GradmeshError {
  return fromWireError({ ...failure, message: failure.message.slice(0, MAX_ERROR_LENGTH), details: decodeDetails(failure.details) })
}
