import { UnreachableError } from '../../../../common/index.ts'
import type { Host } from '../../../../mesh/index.ts'

/** An answer is a short string, and no more than this is read of it. */
const MAX_ANSWER_BYTES = 1024

/**
 * Resolves to the answer of each of `trainers`, which must be connected, or to undefined for one whose release does not know the question.
 * It rejects if a trainer does not respond.
 */
export type AskPeers = (trainers: readonly string[], signal: AbortSignal) => Promise<(string | undefined)[]>

/**
 * Answers one question of other trainers, and returns a function that asks them. The question is a libp2p protocol of its own, because a
 * trainer of release 0.1.0 closes its channel when it receives a message of an unknown type.
 */
export async function offerAnswer({ libp2p }: Pick<Host, 'libp2p'>, protocol: string, answer: Promise<string>): Promise<AskPeers> {
  await libp2p.handle(protocol, async stream => {
    const bytes = Buffer.from(await answer)
    if (bytes.length > 0) stream.send(bytes)
    await stream.close()
  })
  return async (trainers, signal) => {
    const connections = new Map(libp2p.getConnections().map(connection => [connection.remotePeer.toString(), connection]))
    const ask = async (trainer: string): Promise<string | undefined> => {
      const connection = connections.get(trainer)
      if (connection === undefined) throw new UnreachableError(`the connection to trainer ${trainer} has closed`)
      try {
        const stream = await connection.newStream(protocol, { signal })
        let bytes = Buffer.alloc(0)
        const abort = () => stream.abort(signal.reason)
        signal.addEventListener('abort', abort)
        try {
          for await (const chunk of stream) bytes = Buffer.concat([bytes, chunk.subarray()]).subarray(0, MAX_ANSWER_BYTES)
        } finally {
          signal.removeEventListener('abort', abort)
        }
        await stream.close({ signal })
        return bytes.toString()
      } catch (error) {
        if ((error as Error).name === 'UnsupportedProtocolError') return undefined
        throw error
      }
    }
    return await Promise.all(trainers.map(ask))
  }
}
