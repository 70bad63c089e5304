import { randomBytes } from 'node:crypto'
import { decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { MalformedError } from '../../../common/index.ts'
import { createShmLink, type ShmLink, shmProblem } from '../../../native/index.ts'
import { hostIdentity } from '../../host-identity.ts'
import type { FastTransport, LinkAttempt } from '../channel/transport-upgrade.ts'
import { RING_BYTES } from '../limits.ts'
import type { RingEvents, RingLink } from './ring-link.ts'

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
        async complete(theirs) {
          const { pid, fd, bytes, token } = parse(theirs)
          return new MemoryLink(link, pid, fd, bytes, token)
        },
        abandon: () => link.close()
      }
    }
  }
}

class MemoryLink implements RingLink {
  readonly out: Uint8Array
  readonly in: Uint8Array
  readonly #link: ShmLink
  #events: RingEvents | undefined
  /** Whether an event occurred before `start`. */
  #early = false

  constructor(link: ShmLink, pid: number, fd: number, bytes: number, token: Uint8Array) {
    this.#link = link
    this.out = new Uint8Array(link.out)
    this.in = new Uint8Array(
      link.attach(pid, fd, bytes, token, () => {
        if (this.#events) this.#events.moved()
        else this.#early = true
      })
    )
  }

  start(events: RingEvents): void {
    this.#events = events
    if (this.#early) events.moved()
  }

  publish(head: number): void {
    this.#link.publish(head)
  }

  consume(position: number): void {
    this.#link.consume(position)
  }

  peerHead(): number {
    return this.#link.peerHead()
  }

  peerConsumed(): number {
    return this.#link.peerConsumed()
  }

  starve(yes: boolean): void {
    this.#link.starve(yes)
  }

  close(): void {
    this.#events = { moved() {}, failed() {} }
    this.#link.close()
  }
}

function parse(details: Uint8Array): z.infer<typeof schema> {
  try {
    return schema.parse(decode(details))
  } catch (error) {
    throw new MalformedError("bulk: the peer's shared-memory details are malformed", { cause: error })
  }
}
