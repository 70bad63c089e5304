import type { Stream } from '@libp2p/interface'
import { lpStream } from '@libp2p/utils'
import { UnreachableError } from '../../../common/index.ts'
import type { Host } from '../../../mesh/index.ts'

const MAX_ANSWER_BYTES = 1024

/** Resolves to the answer of each of `trainers`, which must be connected. It rejects if a trainer does not respond. */
export type AskPeers = (trainers: readonly string[], signal: AbortSignal) => Promise<string[]>

/** Answers one question of other trainers, and returns a function that asks them. Each question is a libp2p protocol of its own. */
export async function offerAnswer({ libp2p }: Pick<Host, 'libp2p'>, protocol: string, answer: Promise<string>): Promise<AskPeers> {
  await libp2p.handle(protocol, async stream => {
    await lpStream(stream).write(Buffer.from(await answer))
    await stream.close()
  })
  const ask = async (trainer: string, signal: AbortSignal): Promise<string> => {
    let cause: unknown
    // If both trainers dialed at once, there are two connections, and either of them may be about to close.
    for (const connection of libp2p.getConnections().filter(({ remotePeer }) => remotePeer.toString() === trainer)) {
      try {
        return await readAnswer(await connection.newStream(protocol, { signal }), signal)
      } catch (error) {
        signal.throwIfAborted()
        cause = error
      }
    }
    throw new UnreachableError(`the connection to trainer ${trainer} has closed`, { cause })
  }
  return (trainers, signal) => Promise.all(trainers.map(trainer => ask(trainer, signal)))
}

async function readAnswer(stream: Stream, signal: AbortSignal): Promise<string> {
  const bytes = await lpStream(stream, { maxDataLength: MAX_ANSWER_BYTES }).read({ signal })
  await stream.close({ signal })
  return Buffer.from(bytes.subarray()).toString()
}

/** A question that a trainer can answer only once it has opened its engine. The first answer that it announces is final. */
export interface Announcements {
  announce(answer: string): void
  ask: AskPeers
}

async function offerAnnouncement(host: Pick<Host, 'libp2p'>, protocol: string): Promise<Announcements> {
  const { promise, resolve } = Promise.withResolvers<string>()
  return { announce: resolve, ask: await offerAnswer(host, protocol, promise) }
}

/** Tells other trainers, and asks them, what computes their optimizer step. */
export function offerUpdateKinds(host: Pick<Host, 'libp2p'>): Promise<Announcements> {
  return offerAnnouncement(host, '/gradmesh/update-kind/1.0.0')
}

/** Tells other trainers, and asks them, which gradient buckets their engine has chosen. */
export function offerBuckets(host: Pick<Host, 'libp2p'>): Promise<Announcements> {
  return offerAnnouncement(host, '/gradmesh/buckets/1.0.0')
}
