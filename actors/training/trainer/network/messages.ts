import { MalformedError } from '../../../../common/index.ts'

/** A control message between trainers. Parameters and gradients are sent separately, as transfers. */
export type TrainerMessage =
  /** A message for the exchange strategy. */
  | { type: 'strategy'; generation: number; body: Uint8Array }
  /** Requests the state that this generation starts from: the parameters, the optimizer state and the strategy's state. */
  | { type: 'state'; generation: number }
  /** A message for the sample ledger of an asynchronous job. */
  | { type: 'ledger'; body: Uint8Array }
  /** Requests the receiver's parameters for the final model. `round` numbers the attempts to collect it. */
  | { type: 'final'; round: number }
  /** Answers `final` with the push-sum weight of the parameters, which follow as a transfer. A weight of 0 means that none follow. */
  | { type: 'weight'; round: number; weight: number }

const kinds = ['strategy', 'state', 'ledger', 'final', 'weight'] as const

/** Encodes the type in one byte, the generation or round in four (little-endian), and then the body. */
export function encodeMessage(message: TrainerMessage): Uint8Array {
  const body = 'body' in message ? message.body : new Uint8Array(message.type === 'weight' ? 8 : 0)
  const bytes = new Uint8Array(5 + body.length)
  const view = new DataView(bytes.buffer)
  bytes[0] = kinds.indexOf(message.type)
  view.setUint32(1, 'generation' in message ? message.generation : 'round' in message ? message.round : 0, true)
  bytes.set(body, 5)
  if (message.type === 'weight') view.setFloat64(5, message.weight, true)
  return bytes
}

/** @throws MalformedError */
export function decodeMessage(bytes: Uint8Array): TrainerMessage {
  const type = kinds[bytes[0] ?? 255]
  if (type === undefined || bytes.length < 5) throw new MalformedError('malformed trainer message: unknown type or truncated header')
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength)
  const number = view.getUint32(1, true)
  const body = bytes.subarray(5)
  switch (type) {
    case 'strategy':
      return { type, generation: number, body }
    case 'ledger':
      return { type, body }
    case 'state':
      return { type, generation: number }
    case 'final':
      return { type, round: number }
    case 'weight': {
      if (body.length !== 8) throw new MalformedError(`malformed weight message: expected 8 bytes, but got ${body.length}`)
      const weight = view.getFloat64(5, true)
      if (!(weight >= 0 && weight <= 1e6)) throw new MalformedError(`malformed weight message: ${weight} is not between 0 and 1e6`)
      return { type, round: number, weight }
    }
  }
}

/** Prefixes a transfer's id with its generation, so that a channel can cancel all transfers of a generation at once. */
export function transferName(generation: number, id: string): string {
  return `${generation}:${id}`
}
