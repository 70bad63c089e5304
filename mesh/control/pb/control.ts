// @ts-nocheck
// Generated from control.proto by scripts/protons.ts; do not edit.
import { alloc as uint8ArrayAlloc } from 'uint8arrays/alloc'
import { protobufMessage } from '../../protobuf.ts'

export interface Frame {
  id: number
  request?: Request
  reply?: Uint8Array<ArrayBuffer>
  failure?: Failure
  cancel?: Empty
  item?: Uint8Array<ArrayBuffer>
  end?: Empty
}

export const Frame = protobufMessage<Frame>((obj, w) => {
  if ((obj.id != null && obj.id !== 0)) {
    w.uint32(8)
    w.uint32(obj.id)
  }

  if (obj.request != null) {
    w.uint32(18)
    Request.write(obj.request, w)
  }

  if (obj.reply != null) {
    w.uint32(26)
    w.bytes(obj.reply)
  }

  if (obj.failure != null) {
    w.uint32(34)
    Failure.write(obj.failure, w)
  }

  if (obj.cancel != null) {
    w.uint32(42)
    Empty.write(obj.cancel, w)
  }

  if (obj.item != null) {
    w.uint32(50)
    w.bytes(obj.item)
  }

  if (obj.end != null) {
    w.uint32(58)
    Empty.write(obj.end, w)
  }
}, (reader, end, opts) => {
  const obj: any = {
    id: 0
  }

  while (reader.pos < end) {
    const tag = reader.uint32()

    switch (tag >>> 3) {
      case 1: {
        obj.id = reader.uint32()
        break
      }
      case 2: {
        obj.request = Request.read(reader, reader.uint32(), {
          limits: opts.limits?.request
        })
        break
      }
      case 3: {
        obj.reply = reader.bytes()
        break
      }
      case 4: {
        obj.failure = Failure.read(reader, reader.uint32(), {
          limits: opts.limits?.failure
        })
        break
      }
      case 5: {
        obj.cancel = Empty.read(reader, reader.uint32(), {
          limits: opts.limits?.cancel
        })
        break
      }
      case 6: {
        obj.item = reader.bytes()
        break
      }
      case 7: {
        obj.end = Empty.read(reader, reader.uint32(), {
          limits: opts.limits?.end
        })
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

export interface Request {
  protocol: string
  payload: Uint8Array<ArrayBuffer>
  deadline: number
}

export const Request = protobufMessage<Request>((obj, w) => {
  if ((obj.protocol != null && obj.protocol !== '')) {
    w.uint32(10)
    w.string(obj.protocol)
  }

  if ((obj.payload != null && obj.payload.byteLength > 0)) {
    w.uint32(18)
    w.bytes(obj.payload)
  }

  if ((obj.deadline != null && obj.deadline !== 0)) {
    w.uint32(24)
    w.uint32(obj.deadline)
  }
}, (reader, end, opts) => {
  const obj: any = {
    protocol: '',
    payload: uint8ArrayAlloc(0),
    deadline: 0
  }

  while (reader.pos < end) {
    const tag = reader.uint32()

    switch (tag >>> 3) {
      case 1: {
        obj.protocol = reader.string()
        break
      }
      case 2: {
        obj.payload = reader.bytes()
        break
      }
      case 3: {
        obj.deadline = reader.uint32()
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

export interface Failure {
  name: string
  message: string
  retryable: boolean
}

export const Failure = protobufMessage<Failure>((obj, w) => {
  if ((obj.name != null && obj.name !== '')) {
    w.uint32(10)
    w.string(obj.name)
  }

  if ((obj.message != null && obj.message !== '')) {
    w.uint32(18)
    w.string(obj.message)
  }

  if ((obj.retryable != null && obj.retryable !== false)) {
    w.uint32(24)
    w.bool(obj.retryable)
  }
}, (reader, end, opts) => {
  const obj: any = {
    name: '',
    message: '',
    retryable: false
  }

  while (reader.pos < end) {
    const tag = reader.uint32()

    switch (tag >>> 3) {
      case 1: {
        obj.name = reader.string()
        break
      }
      case 2: {
        obj.message = reader.string()
        break
      }
      case 3: {
        obj.retryable = reader.bool()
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

export interface Empty {}

export const Empty = protobufMessage<Empty>((obj, w) => {

}, (reader, end, opts) => {
  const obj: any = {}

  while (reader.pos < end) {
    const tag = reader.uint32()

    switch (tag >>> 3) {
      default: {
        reader.skipType(tag & 7)
        break
      }
    }
  }

  return obj
})
