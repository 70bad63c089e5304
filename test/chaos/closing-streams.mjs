// Ends the libp2p streams and connections of this process at the moments at which its code uses them, as a peer or the network could.
import { appendFileSync } from 'node:fs'

const error = () => new Error('a test has ended this stream')

/** The ways in which a stream can end. One with a `socket` is a whole connection. */
const ENDINGS = [
  stream => stream.abort(error()),
  stream => {
    stream.sendReset(error())
    stream.onRemoteReset()
  },
  stream => stream.close().catch(() => {})
]

/**
 * @param probability - returns the current chance that a stream ends just before or after each use
 * @param log - the file to which each ending is added as a dot, and each error that nothing has handled as lines
 */
export function closeStreamsAtRandom(probability, log) {
  process.on('uncaughtExceptionMonitor', thrown => appendFileSync(log, `\nunhandled in ${process.argv.at(-1)}: ${thrown?.stack}\n`))
  const maybeEnd = stream => {
    // A connection carries the traffic of many streams.
    if (stream.status !== 'open' || Math.random() >= probability() / (stream.socket === undefined ? 1 : 20)) return
    appendFileSync(log, '.')
    if (stream.socket === undefined) ENDINGS[Math.floor(Math.random() * ENDINGS.length)](stream)
    else stream.socket.resetAndDestroy()
  }
  // Nodes start from bundles, whose classes cannot be imported. Every stream adds a listener to itself when it is created.
  const { addEventListener } = EventTarget.prototype
  const patched = new WeakSet()
  EventTarget.prototype.addEventListener = function (...args) {
    const prototype = Object.getPrototypeOf(this)
    if (/^_?(YamuxStream|TCPSocketMultiaddrConnection)/.test(this.constructor.name) && !patched.has(prototype)) {
      patched.add(prototype)
      for (const method of ['send', 'onData']) {
        const original = prototype[method]
        prototype[method] = function (data) {
          maybeEnd(this)
          const result = original.call(this, data)
          queueMicrotask(() => maybeEnd(this))
          return result
        }
      }
    }
    return addEventListener.apply(this, args)
  }
}
