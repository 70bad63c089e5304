/** This process's end of the channels in channel.ts and rails.ts. It starts the peer process (far.ts). */
import { fork } from 'node:child_process'
import t from 'tap'
import { pattern } from '../mesh/bulk/hosts.ts'
import { until as untilWithin } from '../mesh/fixtures.ts'
import { type EndOptions, openEnd } from './end.ts'
import type { Orders } from './far.ts'

// The file is next to this one, both as a source and as a bundle.
const child = fork(process.argv[1]!.replace(/\w+(?=\.[jt]s$)/, 'far'))
t.teardown(() => child.disconnect())
const waiting = new Map<number, PromiseWithResolvers<never>>()
child.on('message', ({ id, result, error }: { id: number; result: never; error?: string }) => {
  if (error === undefined) waiting.get(id)!.resolve(result)
  else waiting.get(id)!.reject(new Error(`the other process: ${error}`))
  waiting.delete(id)
})
child.once('exit', (code, signal) => {
  // This is UCX's own assertion, which `npm run test:rdma` recognizes.
  if (signal === 'SIGABRT') process.abort()
  for (const { reject } of waiting.values()) reject(new Error(`the other process ended with ${code}`))
})
let orders = 0

/** An emulated CPU is slow. */
export const until = (condition: () => boolean | Promise<boolean>, what: string) => untilWithin(condition, what, 300_000)

/** Sends a command to the peer process. */
export function far<K extends keyof Orders>(name: K, ...args: Parameters<Orders[K]>): ReturnType<Orders[K]> {
  const answer = Promise.withResolvers<never>()
  waiting.set(++orders, answer)
  child.send({ id: orders, name, args })
  return answer.promise as unknown as ReturnType<Orders[K]>
}

export async function open(t: { teardown(callback: () => unknown): void }, own: EndOptions = {}, theirs: EndOptions = {}) {
  const [near, other] = await Promise.all([openEnd(own), far('open', theirs)])
  t.teardown(() => near.stop())
  const channel = await near.endpoint.connect(other.peer, other.endpoints)
  return { near, channel }
}

/** Waits until both sides use RDMA, or one has reported why it cannot. */
export async function boarded({ near, channel }: Awaited<ReturnType<typeof open>>): Promise<void> {
  let fails: string[] = []
  await until(async () => {
    const other = await far('status')
    fails = [...near.fails, ...other.fails]
    return fails.length > 0 || (channel.kind === 'rdma' && other.kind === 'rdma')
  }, 'a channel by RDMA')
  if (fails.length > 0) throw new Error(`no channel by RDMA: ${fails[0]}`)
}

/** Moves `size` bytes both ways at once. */
export async function exchange(
  t: { ok(holds: boolean, says: string): void },
  { channel }: Awaited<ReturnType<typeof open>>,
  id: string,
  size: number
) {
  const into = new Uint8Array(size)
  const [whole] = await Promise.all([
    far('receive', `there ${id}`, size),
    far('send', `back ${id}`, size),
    channel.send(`there ${id}`, pattern(size, size)),
    channel.receive(`back ${id}`, into)
  ])
  t.ok(whole && Buffer.compare(into, pattern(size, size)) === 0, `${size} bytes arrive whole, both ways`)
}
