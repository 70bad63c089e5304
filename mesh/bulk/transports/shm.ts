import { randomBytes } from 'node:crypto'
import { encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { createShmLink, type ShmLink, shmProblem } from '../../../native/index.ts'
import { decodeChecked } from '../../decode-checked.ts'
import { hostIdentity } from '../../host-identity.ts'
import type { FastTransport } from '../channel/transport-upgrade.ts'
import { RING_BYTES } from '../limits.ts'
import type { LinkAttempt, RingEvents, RingLink } from './ring-link.ts'

const TOKEN_BYTES = 16

const schema = z.object({
  pid: z.int().min(1).max(0x7fffffff),
  fd: z.int().min(0).max(0x7fffffff),
  bytes: z
    .int()
    .min(65_536)
    .max(1 << 30),
  token: z.instanceof(Uint8Array).refine(token => token.length === TOKEN_BYTES)
})

/**
 * Creates the shared-memory transport for trainers on one host. Each side creates a ring that only it can write, and sends its process id,
 * file descriptor and token over the encrypted stream. The peer opens the ring read-only and checks the token in it. The memory has no name
 * in any file system and is freed with its last user.
 *
 * A ring is sealed and has 2 MiB, and the peer maps it through /proc. Each float is copied twice, into the ring and out of it, and all
 * positions and lengths are validated. A native thread waits for the peer on a futex.
 *
 * @param identity - identifies the host. Tests pass other values.
 * @returns the transport, or a one-line reason why it is unavailable
 */
export function createShmTransport(identity = hostIdentity(), ringBytes = RING_BYTES): FastTransport | { absent: string } {
  if (shmProblem !== undefined) return { absent: shmProblem }
  if (identity === undefined) return { absent: 'the kernel does not provide a host identity' }
  return {
    kind: 'shm',
    proposal: identity,
    suits: theirs => theirs === identity,
    async begin(): Promise<LinkAttempt> {
      const token = randomBytes(TOKEN_BYTES)
      const link = createShmLink(ringBytes, token)
      return {
        details: encode({ pid: process.pid, fd: link.fd, bytes: ringBytes, token }),
        complete: async theirs => attach(link, decodeChecked(schema, theirs, "bulk: the peer's shared-memory details are malformed")),
        abandon: () => link.close()
      }
    }
  }
}

/** Opens the peer's ring, and returns the pair of rings. */
function attach(link: ShmLink, { pid, fd, bytes, token }: z.infer<typeof schema>): RingLink {
  let events: RingEvents | undefined
  let movedBeforeStart = false
  const theirs = link.attach(pid, fd, bytes, token, () => {
    if (events) events.moved()
    else movedBeforeStart = true
  })
  return {
    out: new Uint8Array(link.out),
    in: new Uint8Array(theirs),
    start(listener) {
      events = listener
      if (movedBeforeStart) listener.moved()
    },
    publish: head => link.publish(head),
    consume: position => link.consume(position),
    peerHead: () => link.peerHead(),
    peerConsumed: () => link.peerConsumed(),
    starve: yes => link.starve(yes),
    lend: () => link.lend(),
    close() {
      events = undefined
      link.close()
    }
  }
}
