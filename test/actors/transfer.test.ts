import { once } from 'node:events'
import { setTimeout as sleep } from 'node:timers/promises'
import t from 'tap'
import { contentId } from '../../actors/content.ts'
import { chunksOf, download, fromAnyHolder, readAll, sharedFetch, verified } from '../../actors/transfer.ts'
import { AbortedError, MAX_BULK_CHUNK, MalformedError, NotFoundError } from '../../common/index.ts'
import type { Control } from '../../mesh/index.ts'

const content = Buffer.alloc(2 * MAX_BULK_CHUNK + 1, 'abc')
const request = new Uint8Array(0)

/** A peer that sends `content`, and then either ends the stream or stalls. */
function peer(stalls: boolean): Pick<Control, 'stream'> {
  return {
    async *stream(_peer, _protocol, _request, options) {
      const signal = options!.signal!
      yield* chunksOf(content)
      if (stalls && !signal.aborted) await once(signal, 'abort')
      if (signal.aborted) throw new AbortedError('the stream was aborted')
    }
  }
}

t.test('a download fails when its peer stalls, but not when its reader is slow', async t => {
  const start = (stalls: boolean) => download(peer(stalls), 'a', '/test', request, { idleTimeoutMs: 10 })
  await t.rejects(readAll(start(true), 'it', content.length), { name: 'DeadlineError', message: 'a sent nothing for 0.01 s' })
  const sizes: number[] = []
  for await (const chunk of start(false)) sizes.push(await sleep(30, chunk.length))
  t.same(sizes, [MAX_BULK_CHUNK, MAX_BULK_CHUNK, 1])
  await t.rejects(readAll(download(peer(true), 'a', '/test', request, { signal: AbortSignal.abort() }), 'it', content.length), AbortedError)
})

t.test('content that is too long, too short or different is refused', async t => {
  const expected = { name: 'it', bytes: content.length, cid: contentId(content) }
  const read = (bytes: Uint8Array) => readAll(verified(chunksOf(bytes), expected), 'it', Number.POSITIVE_INFINITY)
  t.ok(content.equals(await read(content)))
  await t.rejects(read(Buffer.concat([content, content])), { name: 'MalformedError', message: /more than the announced/ })
  await t.rejects(read(content.subarray(1)), { name: 'MalformedError', message: /does not match/ })
  await t.rejects(read(Buffer.alloc(content.length)), { name: 'MalformedError', message: /does not match/ })
  await t.rejects(readAll(chunksOf(content), 'it', content.length - 1), { name: 'TooLargeError' })
})

t.test('holders are tried in order, and a real failure is reported in preference to missing content', async t => {
  const missing = new NotFoundError('no holder has it')
  const fetch = async (holder: string) => {
    if (holder === 'empty') throw new NotFoundError('not here')
    if (holder === 'corrupt') throw new MalformedError('corrupt')
    return holder
  }
  const failed: string[] = []
  t.equal(await fromAnyHolder(['empty', 'corrupt', 'a', 'b'], fetch, { missing, onError: (_, holder) => failed.push(holder) }), 'a')
  t.same(failed, ['corrupt'])
  await t.rejects(fromAnyHolder(['corrupt', 'empty'], fetch, { missing }), MalformedError)
  await t.rejects(fromAnyHolder(['empty'], fetch, { missing }), missing)
  await t.rejects(fromAnyHolder(['corrupt', 'a'], fetch, { missing, signal: AbortSignal.abort() }), MalformedError)
})

t.test('concurrent callers share one fetch, and a later one starts another', async t => {
  const running = new Map<string, Promise<number>>()
  let fetches = 0
  const fetch = () => sharedFetch(running, 'key', async () => ++fetches)
  t.same(await Promise.all([fetch(), fetch()]), [1, 1])
  t.equal(await fetch(), 2)
})
