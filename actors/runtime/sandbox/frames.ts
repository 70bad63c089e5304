import type { Duplex } from 'node:stream'
import { decode, encode } from 'cborg'
import type { IpcMessage, IpcPort } from '../process/index.ts'

/** The limit leaves room for a state of the maximum size and its envelope. */
const MAX_MESSAGE_BYTES = 40 * 1024 * 1024
const HEADER_BYTES = 4

/**
 * Sends messages over a pipe as a four-byte big-endian length followed by CBOR. Node's own IPC channel is unsuitable because it trusts
 * both ends.
 *
 * @param broken - called once if a malformed message arrives, after which nothing more is read
 */
export function framedPort(pipe: Duplex, broken: (reason: string) => void): IpcPort {
  let parts: Buffer[] = []
  let held = 0
  // The size of the message that starts in `parts`, including its header.
  let wanted = HEADER_BYTES
  let callback: (message: IpcMessage) => void = () => {}
  const fail = (reason: string) => {
    pipe.removeListener('data', take)
    broken(reason)
  }
  const take = (chunk: Buffer) => {
    parts.push(chunk)
    held += chunk.byteLength
    while (held >= wanted) {
      // Concatenate only once enough bytes have arrived, not for every chunk.
      const all = parts.length === 1 ? parts[0]! : Buffer.concat(parts)
      parts = [all]
      const length = all.readUInt32BE(0)
      if (length > MAX_MESSAGE_BYTES) return fail(`a message of ${length} bytes is too large`)
      wanted = HEADER_BYTES + length
      if (held < wanted) return
      try {
        const message: IpcMessage = decode(all.subarray(HEADER_BYTES, wanted))
        if (message.type === 'call') message.size = length
        callback(message)
      } catch (error) {
        return fail((error as Error).message)
      }
      parts = [all.subarray(wanted)]
      held -= wanted
      wanted = HEADER_BYTES
    }
  }
  pipe.on('data', take)
  return {
    get connected() {
      return pipe.writable
    },
    send(message) {
      const bytes = encode(message)
      const header = Buffer.alloc(HEADER_BYTES)
      header.writeUInt32BE(bytes.byteLength)
      pipe.cork()
      pipe.write(header)
      pipe.write(bytes)
      pipe.uncork()
    },
    listen(listener) {
      callback = listener
    }
  }
}
