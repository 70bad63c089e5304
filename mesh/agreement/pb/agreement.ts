// @ts-nocheck
// Generated from agreement.proto by scripts/protons.ts; do not edit.
import { alloc as uint8ArrayAlloc } from 'uint8arrays/alloc'
import { protobufMessage } from '../../protobuf.ts'

export interface Ballot {
  round: number
  peer: string
  nonce: number
}

export const Ballot = protobufMessage<Ballot>((obj, w) => {
  if ((obj.round != null && obj.round !== 0)) {
    w.uint32(8)
    w.uint32(obj.round)
  }

  if ((obj.peer != null && obj.peer !== '')) {
    w.uint32(18)
    w.string(obj.peer)
  }

  if ((obj.nonce != null && obj.nonce !== 0)) {
    w.uint32(24)
    w.uint32(obj.nonce)
  }
}, (reader, end, opts) => {
  const obj: any = {
    round: 0,
    peer: '',
    nonce: 0
  }

  while (reader.pos < end) {
    const tag = reader.uint32()

    switch (tag >>> 3) {
      case 1: {
        obj.round = reader.uint32()
        break
      }
      case 2: {
        obj.peer = reader.string()
        break
      }
      case 3: {
        obj.nonce = reader.uint32()
        break
      }
      default: {
        reader.skipType(tag & 7)
        break
      }
    }
  }

  return obj
})

export interface AgreementMessage {
  kind: number
  key: string
  ballot?: Ballot
  other?: Ballot
  value: Uint8Array<ArrayBuffer>
  report: Uint8Array<ArrayBuffer>
  group: string
  reason: number
  forced: boolean
}

export const AgreementMessage = protobufMessage<AgreementMessage>((obj, w) => {
  if ((obj.kind != null && obj.kind !== 0)) {
    w.uint32(8)
    w.uint32(obj.kind)
  }

  if ((obj.key != null && obj.key !== '')) {
    w.uint32(18)
    w.string(obj.key)
  }

  if (obj.ballot != null) {
    w.uint32(26)
    Ballot.write(obj.ballot, w)
  }

  if (obj.other != null) {
    w.uint32(34)
    Ballot.write(obj.other, w)
  }

  if ((obj.value != null && obj.value.byteLength > 0)) {
    w.uint32(42)
    w.bytes(obj.value)
  }

  if ((obj.report != null && obj.report.byteLength > 0)) {
    w.uint32(50)
    w.bytes(obj.report)
  }

  if ((obj.group != null && obj.group !== '')) {
    w.uint32(58)
    w.string(obj.group)
  }

  if ((obj.reason != null && obj.reason !== 0)) {
    w.uint32(64)
    w.uint32(obj.reason)
  }

  if ((obj.forced != null && obj.forced !== false)) {
    w.uint32(72)
    w.bool(obj.forced)
  }
}, (reader, end, opts) => {
  const obj: any = {
    kind: 0,
    key: '',
    value: uint8ArrayAlloc(0),
    report: uint8ArrayAlloc(0),
    group: '',
    reason: 0,
    forced: false
  }

  while (reader.pos < end) {
    const tag = reader.uint32()

    switch (tag >>> 3) {
      case 1: {
        obj.kind = reader.uint32()
        break
      }
      case 2: {
        obj.key = reader.string()
        break
      }
      case 3: {
        obj.ballot = Ballot.read(reader, reader.uint32(), {
          limits: opts.limits?.ballot
        })
        break
      }
      case 4: {
        obj.other = Ballot.read(reader, reader.uint32(), {
          limits: opts.limits?.other
        })
        break
      }
      case 5: {
        obj.value = reader.bytes()
        break
      }
      case 6: {
        obj.report = reader.bytes()
        break
      }
      case 7: {
        obj.group = reader.string()
        break
      }
      case 8: {
        obj.reason = reader.uint32()
        break
      }
      case 9: {
        obj.forced = reader.bool()
        break
      }
      default: {
        reader.skipType(tag & 7)
        break
      }
    }
  }

  return obj
})

export interface StoredRegister {
  form: number
  group: string
  promised?: Ballot
  accepted?: Ballot
  value: Uint8Array<ArrayBuffer>
  decided: boolean
  forced: boolean
}

export const StoredRegister = protobufMessage<StoredRegister>((obj, w) => {
  if ((obj.form != null && obj.form !== 0)) {
    w.uint32(8)
    w.uint32(obj.form)
  }

  if ((obj.group != null && obj.group !== '')) {
    w.uint32(18)
    w.string(obj.group)
  }

  if (obj.promised != null) {
    w.uint32(26)
    Ballot.write(obj.promised, w)
  }

  if (obj.accepted != null) {
    w.uint32(34)
    Ballot.write(obj.accepted, w)
  }

  if ((obj.value != null && obj.value.byteLength > 0)) {
    w.uint32(42)
    w.bytes(obj.value)
  }

  if ((obj.decided != null && obj.decided !== false)) {
    w.uint32(48)
    w.bool(obj.decided)
  }

  if ((obj.forced != null && obj.forced !== false)) {
    w.uint32(56)
    w.bool(obj.forced)
  }
}, (reader, end, opts) => {
  const obj: any = {
    form: 0,
    group: '',
    value: uint8ArrayAlloc(0),
    decided: false,
    forced: false
  }

  while (reader.pos < end) {
    const tag = reader.uint32()

    switch (tag >>> 3) {
      case 1: {
        obj.form = reader.uint32()
        break
      }
      case 2: {
        obj.group = reader.string()
        break
      }
      case 3: {
        obj.promised = Ballot.read(reader, reader.uint32(), {
          limits: opts.limits?.promised
        })
        break
      }
      case 4: {
        obj.accepted = Ballot.read(reader, reader.uint32(), {
          limits: opts.limits?.accepted
        })
        break
      }
      case 5: {
        obj.value = reader.bytes()
        break
      }
      case 6: {
        obj.decided = reader.bool()
        break
      }
      case 7: {
        obj.forced = reader.bool()
        break
      }
      default: {
        reader.skipType(tag & 7)
        break
      }
    }
  }

  return obj
})
