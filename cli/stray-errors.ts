import type { Logger } from '../common/index.ts'

/** The names and codes of the errors with which libp2p and Node.js report that a stream or a connection has ended. */
const CONNECTION_ERROR =
  /^((Stream(State|Reset|Closed|Aborted|Buffer)|Connection(Closed|Closing|Failed)|MuxerClosed|UnexpectedEOF)Error|ECONNRESET|EPIPE|ERR_STREAM_(DESTROYED|PREMATURE_CLOSE|WRITE_AFTER_END))$/

/**
 * Keeps a process that runs a node alive after a promise that nothing awaits is rejected, or after a listener of a connection throws
 * because that has ended. Any other exception, and a broken invariant, still ends the process, because its state may be inconsistent.
 */
export function surviveStrayErrors(target: Pick<NodeJS.Process, 'on' | 'off'>, logger: Pick<Logger, 'error'>): void {
  target.on('uncaughtException', function listener(thrown, origin) {
    const { name, code, message, stack } = Object(thrown) as Partial<NodeJS.ErrnoException>
    const isOfConnection = CONNECTION_ERROR.test(name ?? '') || CONNECTION_ERROR.test(String(code))
    if (isOfConnection || (origin === 'unhandledRejection' && !message?.startsWith('internal error'))) {
      const frames = (stack ?? String(thrown)).split('\n').slice(0, 6)
      return logger.error(
        `an error was not handled, but the node continues; please report it: ${frames.map(line => line.trim()).join(' ')}`
      )
    }
    // Without a listener, Node.js prints the error and exits with its usual code.
    target.off('uncaughtException', listener)
    process.nextTick(() => {
      throw thrown
    })
  })
}
