/**
 * Joins a Python process's Unix socket to a peer's, in both directions. The bytes take native bridges if both ends can open them, and the
 * bulk channel otherwise. A note is JSON for the Node.js process at the other end.
 */
import { EventEmitter, on } from 'node:events'
import { MalformedError, UnreachableError } from '../../../common/index.ts'
import type { BulkChannel } from '../../../mesh/bulk/index.ts'
import { agreeOnPaths, type PeerEnd, startBridges } from './bridges.ts'
import { type Carrier, NOTE, type PythonEnd, type StreamControl } from './carrier.ts'
import { Pieces } from './pieces.ts'

/** What a Node.js process tells Python about a new connection. python/gradmesh_engine/spread/messages.py declares the same. */
type Greeting = { type: 'Introduction'; trainer: string; name: string; host: string; release: string } | { type: 'Neighbour'; edge: number }

export function pythonMessage(body: Greeting): Buffer {
  const text = Buffer.from(JSON.stringify({ type: 'Frame', body }))
  const lengths = Buffer.alloc(12)
  lengths.writeBigUInt64LE(BigInt(4 + text.length))
  lengths.writeUInt32LE(text.length, 8)
  return Buffer.concat([lengths, text])
}

/** When the channel or the connection to Python ends, it closes the other. */
export class Stream {
  /** Resolves with the reason. */
  readonly ended: Promise<Error>
  onNote: (note: unknown) => void = () => {}
  readonly #control: StreamControl
  #carrier: Carrier | undefined

  constructor(channel: BulkChannel, peer: Omit<PeerEnd, 'peer'>, python: PythonEnd) {
    const { promise, resolve: end } = Promise.withResolvers<Error>()
    const over = new AbortController()
    this.ended = promise
    const message = (type: number, body: Uint8Array = new Uint8Array()): void => {
      try {
        channel.message(Buffer.concat([Uint8Array.of(type), body]))
      } catch (error) {
        end(error as Error)
      }
    }
    this.#control = { message, end, signal: over.signal }
    channel.onClose(error => end(error ?? new UnreachableError('its connection was closed')))
    this.#run(channel, { ...peer, peer: channel.peer }, python).catch(end)
    void promise.then(() => {
      over.abort()
      return channel.close()
    })
  }

  close(reason: Error): void {
    this.#control.end(reason)
  }

  sendNote(note: object): void {
    this.#control.message(NOTE, Buffer.from(JSON.stringify(note)))
  }

  /** Returns whether Python has sent anything since the last call, or could not. */
  wasActive(): boolean {
    return this.#carrier?.wasActive() ?? true
  }

  async #run(channel: BulkChannel, peer: PeerEnd, python: PythonEnd): Promise<void> {
    const events = new EventEmitter()
    const messages = on(events, 'message', { signal: this.#control.signal })
    channel.onMessage(message => events.emit('message', message[0], Buffer.from(message.subarray(1))))
    const paths = await agreeOnPaths(peer, python.hasSums ? 2 : 1, this.#control, async () => (await messages.next()).value![1])
    this.#control.signal.throwIfAborted()
    const pieces = paths.length === 0 ? new Pieces(channel, python, this.#control) : undefined
    this.#carrier = pieces ?? (await startBridges(paths, python, this.#control))
    for await (const [type, body] of messages) {
      if (type === NOTE) this.onNote(JSON.parse(body.toString()))
      else if (!pieces?.take(type, body)) throw new MalformedError('it has sent a malformed message, or too many')
    }
  }
}
