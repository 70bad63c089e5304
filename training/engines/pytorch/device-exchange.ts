import { closeSync, openSync, writeFileSync } from 'node:fs'
import { Socket } from 'node:net'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import { CrashedError } from '../../../common/index.ts'
import type { Bucket, Contribution, DeviceExchange } from '../device-exchange.ts'
import type { Group, GroupProbe, GroupReply, OpenedGroup } from './schema.ts'

/** @param send - sends a request in turn with the engine's others */
export function pytorchExchange(send: (request: Group) => Promise<GroupReply>): DeviceExchange {
  let buckets: Bucket[] | undefined
  let thread: SummingThread | undefined
  /** A thread of the Python process watches for this file, because the others may be inside a collective. */
  let abortFile = ''
  /** The step's uploads so far. */
  const uploads: Promise<void>[] = []
  async function call<T = void>(call: Group['call'], fields: Omit<Group, 'call'> = {}, through = send): Promise<T> {
    const { value, problem } = await through({ call, ...fields })
    if (problem !== undefined) throw new CrashedError(problem)
    return value as T
  }
  const sum = (collective: 'allreduce' | 'reduceScatter', contribution: Contribution) =>
    call(collective, contribution, contribution.isComputing ? request => thread!.send(request) : send)
  return {
    get buckets() {
      return buckets
    },
    async probe() {
      const found = await call<GroupProbe>('probe')
      buckets = found.buckets ?? undefined
      return found.library
    },
    async open(group) {
      abortFile = join(group.folder, `abort-${group.rank}`)
      const { sum, pipes } = await call<OpenedGroup>('open', { ...group, abortFile })
      if (buckets !== undefined) thread = new SummingThread(pipes)
      return sum
    },
    allreduce: contribution => sum('allreduce', contribution),
    reduceScatter: contribution => sum('reduceScatter', contribution),
    upload(bucket) {
      const upload = call('upload', { buckets: [bucket] }, request => thread!.send(request))
      // `allGather` throws the error.
      upload.catch(() => {})
      uploads.push(upload)
    },
    async allGather(divided) {
      await Promise.all(uploads.splice(0))
      await call('allGather', { buckets: divided })
    },
    invite: () => call<string>('invite'),
    abort: () => writeFileSync(abortFile, ''),
    async close() {
      // The next group uses the same pipes, and must not find an old reply there.
      await Promise.allSettled(uploads.splice(0))
      thread?.close()
      thread = undefined
      await call('close')
    }
  }
}

/** The connection to the Python thread that sums buckets while the main one computes. Each message is a line of JSON. */
class SummingThread {
  readonly #requests: number
  readonly #replies: Socket
  readonly #lines: AsyncIterator<string>

  constructor([requests, replies]: string[]) {
    this.#requests = openSync(requests, 'w')
    this.#replies = new Socket({ fd: openSync(replies, 'r'), readable: true, writable: false }).unref()
    this.#lines = createInterface({ input: this.#replies })[Symbol.asyncIterator]()
  }

  /** The thread answers in the order of the calls. */
  async send(request: Group): Promise<GroupReply> {
    writeFileSync(this.#requests, `${JSON.stringify({ type: 'group', ...request })}\n`)
    const { done, value } = await this.#lines.next()
    return done ? { problem: 'the Python process has ended' } : JSON.parse(value)
  }

  close(): void {
    closeSync(this.#requests)
    this.#replies.destroy()
  }
}
