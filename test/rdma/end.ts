import { randomBytes } from 'node:crypto'
import { decode, encode } from '@ipld/dag-cbor'
import { createRng } from '../../common/index.ts'
import type { FastTransport } from '../../mesh/bulk/channel/transport-upgrade.ts'
import type { BulkChannel } from '../../mesh/bulk/index.ts'
import { createRdmaTransport, type RdmaOptions } from '../../mesh/bulk/transports/rdma/rdma.ts'
import { createTrainer, pattern, type Trainer } from '../mesh/bulk/hosts.ts'

const transports = process.env['GRADMESH_TEST_UCX_TLS'] ?? 'tcp'
/** Over the virtual machine's device; else UCX plays one, over its shared memory or TCP. */
export const overVerbs = transports === 'rc_verbs'

const GENERATIONS = 1000

export const settings: RdmaOptions = {
  kinds: 'test',
  transports,
  priority: process.env['GRADMESH_TEST_UCX_CM'] ?? 'tcp',
  ports: [[process.env['GRADMESH_TEST_UCX_ADDRESS'] ?? '127.0.0.1']],
  watchdog: 10_000
}

/** What an end tells the other one that is not so: its token, of which who connects shows the first half before it has an endpoint. */
export type Lie = 'first half' | 'second half'

export interface EndOptions {
  lie?: Lie
  /** @default settings.watchdog */
  watchdog?: number
  /** @default settings.ports */
  ports?: RdmaOptions['ports']
}

/** A trainer that exchanges by RDMA alone, beside its stream. */
export interface End extends Trainer {
  way: ReturnType<typeof createRdmaTransport>
  /** Why it left a way, as it was told. */
  fails: string[]
}

export async function openEnd({ lie, ...options }: EndOptions = {}): Promise<End> {
  const way = createRdmaTransport({ ...settings, ...options })
  const fails: string[] = []
  const trainer = await createTrainer({
    ways: [lie === undefined ? way : lying(way, lie)],
    onTravel: (_peer, _kind, reason) => reason && fails.push(reason.message)
  })
  const stop = async () => {
    await trainer.stop()
    way.close()
  }
  return { ...trainer, way, fails, stop }
}

function lying(way: FastTransport, lie: Lie): FastTransport {
  return {
    ...way,
    async begin(peer, first) {
      const attempt = await way.begin(peer, first)
      const told = decode<{ ends: { token: Uint8Array }[] }>(attempt.details)
      told.ends.at(-1)!.token.set(randomBytes(8), lie === 'first half' ? 0 : 8)
      return {
        details: encode(told),
        complete: (details, signal) => attempt.complete(details, signal),
        abandon: () => attempt.abandon()
      }
    }
  }
}

/**
 * One side of a thousand generations that end in the middle of a transfer into the same memory, as a trainer's is. Every fiftieth is left to its end.
 *
 * @returns how many of these held what they were not sent
 */
export async function generations(channel: BulkChannel, seed: string, sends: boolean): Promise<number> {
  const rng = createRng(seed).fork(String(sends))
  const sent = [1, 2, 3].map(i => pattern(30_000, i))
  const into = new Uint8Array(30_000)
  let wrong = 0
  for (let generation = 1; generation <= GENERATIONS; generation++) {
    const from = sent[generation % 3]!
    const id = `${generation}/x`
    const work = sends ? channel.send(id, from) : channel.receive(id, into)
    if (generation % 50 === 0) {
      await work
      if (!sends && Buffer.compare(into, from) !== 0) wrong++
      continue
    }
    // it ends with FencedError, unless it was quick
    work.catch(() => {})
    for (let turns = rng.int(6); turns > 0; turns--) await new Promise(resolve => setImmediate(resolve))
    channel.cancel(other => other === id)
  }
  return wrong
}
