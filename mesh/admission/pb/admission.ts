// @ts-nocheck
// Generated from admission.proto by scripts/protons.ts; do not edit.
import { alloc as uint8ArrayAlloc } from 'uint8arrays/alloc'
import { protobufMessage } from '../../protobuf.ts'

export interface Hello {
  mesh: string
  certificate: Uint8Array<ArrayBuffer>
  grant: Uint8Array<ArrayBuffer>
  proof: Uint8Array<ArrayBuffer>
  time?: number
}

export const Hello = protobufMessage<Hello>((obj, w) => {
  if ((obj.mesh != null && obj.mesh !== '')) {
    w.uint32(10)
    w.string(obj.mesh)
  }

  if ((obj.certificate != null && obj.certificate.byteLength > 0)) {
    w.uint32(18)
    w.bytes(obj.certificate)
  }

  if ((obj.grant != null && obj.grant.byteLength > 0)) {
    w.uint32(26)
    w.bytes(obj.grant)
  }

  if ((obj.proof != null && obj.proof.byteLength > 0)) {
    w.uint32(34)
    w.bytes(obj.proof)
  }

  if (obj.time != null) {
    w.uint32(40)
    w.uint64Number(obj.time)
  }
}, (reader, end, opts) => {
  const obj: any = {
    mesh: '',
    certificate: uint8ArrayAlloc(0),
    grant: uint8ArrayAlloc(0),
    proof: uint8ArrayAlloc(0)
  }

  while (reader.pos < end) {
    const tag = reader.uint32()

    switch (tag >>> 3) {
      case 1: {
        obj.mesh = reader.string()
        break
      }
      case 2: {
        obj.certificate = reader.bytes()
        break
      }
      case 3: {
        obj.grant = reader.bytes()
        break
      }
      case 4: {
        obj.proof = reader.bytes()
        break
      }
      case 5: {
        obj.time = reader.uint64Number()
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

export interface Verdict {
  accepted: boolean
  reason: string
  certificate: Uint8Array<ArrayBuffer>
  issued: Uint8Array<ArrayBuffer>
  later: boolean
  time?: number
}

export const Verdict = protobufMessage<Verdict>((obj, w) => {
  if ((obj.accepted != null && obj.accepted !== false)) {
    w.uint32(8)
    w.bool(obj.accepted)
  }

  if ((obj.reason != null && obj.reason !== '')) {
    w.uint32(18)
    w.string(obj.reason)
  }

  if ((obj.certificate != null && obj.certificate.byteLength > 0)) {
    w.uint32(26)
    w.bytes(obj.certificate)
  }

  if ((obj.issued != null && obj.issued.byteLength > 0)) {
    w.uint32(34)
    w.bytes(obj.issued)
  }

  if ((obj.later != null && obj.later !== false)) {
    w.uint32(40)
    w.bool(obj.later)
  }

  if (obj.time != null) {
    w.uint32(48)
    w.uint64Number(obj.time)
  }
}, (reader, end, opts) => {
  const obj: any = {
    accepted: false,
    reason: '',
    certificate: uint8ArrayAlloc(0),
    issued: uint8ArrayAlloc(0),
    later: false
  }

  while (reader.pos < end) {
    const tag = reader.uint32()

    switch (tag >>> 3) {
      case 1: {
        obj.accepted = reader.bool()
        break
      }
      case 2: {
        obj.reason = reader.string()
        break
      }
      case 3: {
        obj.certificate = reader.bytes()
        break
      }
      case 4: {
        obj.issued = reader.bytes()
        break
      }
      case 5: {
        obj.later = reader.bool()
        break
      }
      case 6: {
        obj.time = reader.uint64Number()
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
