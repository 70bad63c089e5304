/** The peer process for the channels of near.ts. It opens, sends and receives as commanded over IPC. */
import type { BulkChannel } from '../../mesh/bulk/index.ts'
import { pattern } from '../mesh/bulk/hosts.ts'
import { type End, type EndOptions, generations, openEnd } from './end.ts'

let end: End | undefined
let channel: Promise<BulkChannel>

const orders = {
  /** Opens a new end, which replaces the previous one. */
  async open(options: EndOptions) {
    await end?.stop()
    const opened = await openEnd(options)
    end = opened
    channel = new Promise(resolve => opened.endpoint.onChannel(resolve))
    return { peer: opened.peer, endpoints: opened.endpoint.endpoints() }
  },
  send: async (id: string, size: number) => (await channel).send(id, pattern(size, size)),
  /** @returns whether the bytes of transfer `id` are those that `send` sends */
  async receive(id: string, size: number) {
    const into = new Uint8Array(size)
    await (await channel).receive(id, into)
    return Buffer.compare(into, pattern(size, size)) === 0
  },
  /** Sends every message back. */
  echo: async () => {
    const own = await channel
    own.onMessage(body => own.message(body))
  },
  status: async () => ({ kind: (await channel).kind, fails: end!.fails, held: end!.way.held, ...(await channel).statistics }),
  generations: async (seed: string) => generations(await channel, seed, false),
  stop: () => end!.stop()
}

export type Orders = typeof orders

process.on('disconnect', () => process.exit(0))
process.on('message', async ({ id, name, args }: { id: number; name: keyof Orders; args: never[] }) => {
  try {
    process.send!({ id, result: await (orders[name] as (...args: never[]) => Promise<unknown>)(...args) })
  } catch (error) {
    process.send!({ id, error: String(error) })
  }
})
