import { lpStream } from '@libp2p/utils'
import { UnreachableError } from '../../../../common/index.ts'
import type { Host } from '../../../../mesh/index.ts'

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
    await lpStream(stream).write(Buffer.from(await answer))
    await stream.close()
  })
  return async (trainers, signal) => {
    const connections = new Map(libp2p.getConnections().map(connection => [connection.remotePeer.toString(), connection]))
    const ask = async (trainer: string): Promise<string | undefined> => {
      const connection = connections.get(trainer)
      if (connection === undefined) throw new UnreachableError(`the connection to trainer ${trainer} has closed`)
      try {
        const stream = await connection.newStream(protocol, { signal })
        const bytes = await lpStream(stream, { maxDataLength: MAX_ANSWER_BYTES }).read({ signal })
        await stream.close({ signal })
        return Buffer.from(bytes.subarray()).toString()
      } catch (error) {
        if ((error as Error).name === 'UnsupportedProtocolError') return undefined
        throw error
      }
    }
    return await Promise.all(trainers.map(ask))
  }
}
