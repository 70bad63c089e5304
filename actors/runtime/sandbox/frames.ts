import type { Duplex } from 'node:stream'
import { decode, encode } from 'cborg'
import * as lp from 'it-length-prefixed'
import { pipe } from 'it-pipe'
import type { Uint8ArrayList } from 'uint8arraylist'
import type { Message, Port } from '../../../ipc/index.ts'

/** The limit leaves room for a state of the maximum size and its envelope. */
const MAX_MESSAGE_BYTES = 40 * 1024 * 1024

const lengthDecoder = Object.assign((data: Uint8ArrayList) => data.getUint32(0), { bytes: 4 })
const lengthEncoder = Object.assign(
  (length: number) => {
    const prefix = Buffer.alloc(4)
    prefix.writeUInt32BE(length)
    return prefix
  },
  { bytes: 4 }
)

/**
 * Sends messages over a pipe as a four-byte big-endian length followed by CBOR. Node's own IPC channel is unsuitable because it trusts
 * both ends.
 *
 * @param broken - called once if a malformed message arrives, after which nothing more is read
 */
export function framedPort(socket: Duplex, broken: (reason: string) => void): Port {
  let callback: (message: Message) => void = () => {}
  pipe(
    socket as AsyncIterable<Uint8Array>,
    chunks => lp.decode(chunks, { lengthDecoder, maxDataLength: MAX_MESSAGE_BYTES }),
    async frames => {
      for await (const frame of frames) {
        const message: Message = decode(frame.subarray())
        if (message.type === 'call') message.size = frame.byteLength
        callback(message)
      }
    }
  ).catch(error => {
    // If the pipe fails or ends early, the other process has exited, and that is reported instead.
    const disconnected = error === socket.errored || ['ERR_UNEXPECTED_EOF', 'ERR_STREAM_PREMATURE_CLOSE'].includes(error.code)
    if (!disconnected) broken(error.message)
  })
  return {
    send(message) {
      if (!socket.writable) return
      // The receiver enforces the size limit.
      const frame = lp.encode.single(encode(message), { lengthEncoder, maxDataLength: Number.POSITIVE_INFINITY })
      socket.cork()
      for (const part of frame) socket.write(part)
      socket.uncork()
    },
    listen(listener) {
      callback = listener
    }
  }
}
