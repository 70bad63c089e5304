// @ts-nocheck
// Generated from records.proto by scripts/protons.ts; do not edit.
import { MaxLengthError } from 'protons-runtime'
import { alloc as uint8ArrayAlloc } from 'uint8arrays/alloc'
import { protobufMessage } from '../../protobuf.ts'

export interface Record {
  kind: string
  key: string
  author: string
  sequence: number
  expiry: number
  payload: Uint8Array<ArrayBuffer>
  signature: Uint8Array<ArrayBuffer>
  certificate: Uint8Array<ArrayBuffer>
  format?: number
}

export const Record = protobufMessage<Record>((obj, w) => {
  if ((obj.kind != null && obj.kind !== '')) {
    w.uint32(10)
    w.string(obj.kind)
  }

  if ((obj.key != null && obj.key !== '')) {
    w.uint32(18)
    w.string(obj.key)
  }

  if ((obj.author != null && obj.author !== '')) {
    w.uint32(26)
    w.string(obj.author)
  }

  if ((obj.sequence != null && obj.sequence !== 0)) {
    w.uint32(32)
    w.uint64Number(obj.sequence)
  }

  if ((obj.expiry != null && obj.expiry !== 0)) {
    w.uint32(40)
    w.uint64Number(obj.expiry)
  }

  if ((obj.payload != null && obj.payload.byteLength > 0)) {
    w.uint32(50)
    w.bytes(obj.payload)
  }

  if ((obj.signature != null && obj.signature.byteLength > 0)) {
    w.uint32(58)
    w.bytes(obj.signature)
  }

  if ((obj.certificate != null && obj.certificate.byteLength > 0)) {
    w.uint32(66)
    w.bytes(obj.certificate)
  }

  if (obj.format != null) {
    w.uint32(72)
    w.uint32(obj.format)
  }
}, (reader, end, opts) => {
  const obj: any = {
    kind: '',
    key: '',
    author: '',
    sequence: 0,
    expiry: 0,
    payload: uint8ArrayAlloc(0),
    signature: uint8ArrayAlloc(0),
    certificate: uint8ArrayAlloc(0)
  }

  while (reader.pos < end) {
    const tag = reader.uint32()

    switch (tag >>> 3) {
      case 1: {
        obj.kind = reader.string()
        break
      }
      case 2: {
        obj.key = reader.string()
        break
      }
      case 3: {
        obj.author = reader.string()
        break
      }
      case 4: {
        obj.sequence = reader.uint64Number()
        break
      }
      case 5: {
        obj.expiry = reader.uint64Number()
        break
      }
      case 6: {
        obj.payload = reader.bytes()
        break
      }
      case 7: {
        obj.signature = reader.bytes()
        break
      }
      case 8: {
        obj.certificate = reader.bytes()
        break
      }
      case 9: {
        obj.format = reader.uint32()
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

export interface Records {
  records: Record[]
}

export const Records = protobufMessage<Records>((obj, w) => {
  if (obj.records != null && obj.records.length > 0) {
    for (const value of obj.records) {
      w.uint32(10)
      Record.write(value, w)
    }
  }
}, (reader, end, opts) => {
  const obj: any = {
    records: []
  }

  while (reader.pos < end) {
    const tag = reader.uint32()

    switch (tag >>> 3) {
      case 1: {
        if (opts.limits?.records != null && obj.records.length === opts.limits.records) {
          throw new MaxLengthError('Decode error - repeated field "records" had too many elements')
        }

        obj.records.push(Record.read(reader, reader.uint32(), {
          limits: opts.limits?.records$
        }))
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

export interface Digest {
  buckets: number[]
}

export const Digest = protobufMessage<Digest>((obj, w) => {
  if (obj.buckets != null && obj.buckets.length > 0) {
    for (const value of obj.buckets) {
      w.uint32(8)
      w.uint32(value)
    }
  }
}, (reader, end, opts) => {
  const obj: any = {
    buckets: []
  }

  while (reader.pos < end) {
    const tag = reader.uint32()

    switch (tag >>> 3) {
      case 1: {
        if (opts.limits?.buckets != null && obj.buckets.length === opts.limits.buckets) {
          throw new MaxLengthError('Decode error - repeated field "buckets" had too many elements')
        }

        obj.buckets.push(reader.uint32())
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

export interface Difference {
  buckets: number[]
  entries: Entry[]
}

export const Difference = protobufMessage<Difference>((obj, w) => {
  if (obj.buckets != null && obj.buckets.length > 0) {
    for (const value of obj.buckets) {
      w.uint32(8)
      w.uint32(value)
    }
  }

  if (obj.entries != null && obj.entries.length > 0) {
    for (const value of obj.entries) {
      w.uint32(18)
      Entry.write(value, w)
    }
  }
}, (reader, end, opts) => {
  const obj: any = {
    buckets: [],
    entries: []
  }

  while (reader.pos < end) {
    const tag = reader.uint32()

    switch (tag >>> 3) {
      case 1: {
        if (opts.limits?.buckets != null && obj.buckets.length === opts.limits.buckets) {
          throw new MaxLengthError('Decode error - repeated field "buckets" had too many elements')
        }

        obj.buckets.push(reader.uint32())
        break
      }
      case 2: {
        if (opts.limits?.entries != null && obj.entries.length === opts.limits.entries) {
          throw new MaxLengthError('Decode error - repeated field "entries" had too many elements')
        }

        obj.entries.push(Entry.read(reader, reader.uint32(), {
          limits: opts.limits?.entries$
        }))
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

export interface Entry {
  kind: string
  key: string
  author: string
  sequence: number
}

export const Entry = protobufMessage<Entry>((obj, w) => {
  if ((obj.kind != null && obj.kind !== '')) {
    w.uint32(10)
    w.string(obj.kind)
  }

  if ((obj.key != null && obj.key !== '')) {
    w.uint32(18)
    w.string(obj.key)
  }

  if ((obj.author != null && obj.author !== '')) {
    w.uint32(26)
    w.string(obj.author)
  }

  if ((obj.sequence != null && obj.sequence !== 0)) {
    w.uint32(32)
    w.uint64Number(obj.sequence)
  }
}, (reader, end, opts) => {
  const obj: any = {
    kind: '',
    key: '',
    author: '',
    sequence: 0
  }

  while (reader.pos < end) {
    const tag = reader.uint32()

    switch (tag >>> 3) {
      case 1: {
        obj.kind = reader.string()
        break
      }
      case 2: {
        obj.key = reader.string()
        break
      }
      case 3: {
        obj.author = reader.string()
        break
      }
      case 4: {
        obj.sequence = reader.uint64Number()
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

export interface Wanted {
  entries: Entry[]
}

export const Wanted = protobufMessage<Wanted>((obj, w) => {
  if (obj.entries != null && obj.entries.length > 0) {
    for (const value of obj.entries) {
      w.uint32(10)
      Entry.write(value, w)
    }
  }
}, (reader, end, opts) => {
  const obj: any = {
    entries: []
  }

  while (reader.pos < end) {
    const tag = reader.uint32()

    switch (tag >>> 3) {
      case 1: {
        if (opts.limits?.entries != null && obj.entries.length === opts.limits.entries) {
          throw new MaxLengthError('Decode error - repeated field "entries" had too many elements')
        }

        obj.entries.push(Entry.read(reader, reader.uint32(), {
          limits: opts.limits?.entries$
        }))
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
