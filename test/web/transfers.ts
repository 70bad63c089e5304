// The claims about HTTP that must hold with and without a proxy. transfers.test.ts and test/interop/integrations/tools/nginx.test.ts run them.
import { createHash } from 'node:crypto'
import { buffer } from 'node:stream/consumers'
import type { Test } from 'tap'
import { ControlClient } from '../../cli/control/client.ts'
import { createRng } from '../../common/index.ts'
import { goodRun } from '../cli/fake-node.ts'
import { testSeed } from '../seed.ts'
import { call } from './client.ts'
import { CuttingRelay } from './cutting-relay.ts'
import { serveWithTokens } from './people.ts'

/** Puts something in front of a server, and returns its URL. */
export type Front = (t: Test, url: string) => Promise<string>

export const FILE = '/v1/jobs/job-1/files/model.onnx'
export const CONTENT = createHash('shake256', { outputLength: 100_000 }).digest('hex')
const CUTS_PER_CALL = 25

/** Serves a fake node behind a relay that cuts connections, and `front` before that. */
export async function serveBehind(t: Test, front: Front, options: Parameters<typeof serveWithTokens>[1] = {}) {
  const served = await serveWithTokens(t, options)
  const { node, server } = served
  const file = { name: 'model.onnx', bytes: CONTENT.length, cid: 'first' }
  /** The purposes of the reads that have reached the end of the file. */
  const completed: string[] = []
  node.files = async () => [file]
  node.file = async function* (_, __, { offset = 0, purpose = '' }: { offset?: number; purpose?: string } = {}) {
    for (let at = offset; at < CONTENT.length; at += 30_000) yield Buffer.from(CONTENT.slice(at, at + 30_000))
    completed.push(purpose)
  }
  node.backupItems = Array.from({ length: 20 }, (_, i) => ({ bytes: Buffer.alloc(500, i), counts: { actors: 1 } }))
  node.actors.stored = Array.from({ length: 50 }, (_, i) => ({ address: `counter/${i}`, version: 1, state: { i } }))
  const relay = await CuttingRelay.start(t, server.url)
  const target = { url: await front(t, relay.url), token: server.token }
  return { ...served, file, completed, relay, target, client: new ControlClient({ url: new URL(target.url), token: server.token }) }
}

async function all<T>(items: AsyncIterable<T>): Promise<T[]> {
  const list: T[] = []
  for await (const item of items) list.push(item)
  return list
}

export function testTransfers(t: Test, front: Front, skip: string | false = false): void {
  const seed = String(testSeed())
  t.comment(`SEED=${seed}`)

  t.test('an answer that is cut at any point is an error, and never a shorter answer', { skip }, async t => {
    const { client, relay } = await serveBehind(t, front)
    const calls: Record<string, () => Promise<unknown>> = {
      backup: () => all(client.backup()),
      export: () => all(client.actors.export()),
      events: () => all(client.follow('job-1')),
      log: () => all(client.actors.logs('counter/a')),
      file: () => buffer(client.file('job-1', 'model.onnx')),
      jobs: () => client.jobs(),
      change: () => client.invite({ ttl: 1000 })
    }
    const rng = createRng(seed)
    for (const [name, read] of Object.entries(calls)) {
      relay.isDown = false
      const whole = JSON.stringify(await read())
      const { lastBytes } = relay
      relay.isDown = true
      const outcomes = new Set<string>()
      // A download waits between its attempts to resume.
      for (let i = 0; i < (name === 'file' ? 2 : CUTS_PER_CALL); i++) {
        relay.cuts = [rng.int(lastBytes)]
        const outcome = await read().then(JSON.stringify, (error: Error) => error)
        outcomes.add(outcome instanceof Error ? outcome.name : outcome === whole ? 'whole' : `a part, after ${lastBytes} bytes`)
      }
      // A cut after the end record loses nothing.
      outcomes.delete('whole')
      t.same([...outcomes], [name === 'change' ? 'OutcomeUnknownError' : 'UnreachableError'], name)
    }
  })

  t.test('a download continues after each cut, unless the file has changed', { skip }, async t => {
    const { client, relay, file } = await serveBehind(t, front)
    const rng = createRng(seed)
    relay.cuts = Array.from({ length: 8 }, () => 2000 + rng.int(20_000))
    t.equal(String(await buffer(client.file('job-1', 'model.onnx'))), CONTENT)
    t.same(relay.cuts, [])
    relay.cuts = [50_000]
    const reading = async () => {
      for await (const _ of client.file('job-1', 'model.onnx')) file.cid = 'second'
    }
    await t.rejects(reading(), /has changed during its download/)
  })

  for (const proxied of [false, true]) {
    t.test(`a download has a length and ranges${proxied ? ', also through mesh ui' : ''}`, { skip }, async t => {
      const { target, completed } = await serveBehind(t, front, { proxied })
      const get = (headers: Record<string, string>) => call(target, FILE, { headers })
      const { headers } = await get({})
      t.match(headers, { 'content-length': '200000', 'accept-ranges': 'bytes', etag: /^"[\w-]+"$/ })
      const ranges: [string, number, number][] = [
        ['199990-', 199_990, 200_000],
        ['5-9', 5, 10],
        ['-7', 199_993, 200_000],
        ['199999-300000', 199_999, 200_000]
      ]
      for (const [range, start, end] of ranges) {
        const { status, text, headers: own } = await get({ range: `bytes=${range}`, 'if-range': headers['etag'] })
        t.same([status, text, own['content-range']], [206, CONTENT.slice(start, end), `bytes ${start}-${end - 1}/200000`])
      }
      t.same(completed.filter(purpose => purpose === 'keep').length, 2, 'only the whole file and its rest count as fetched')
      t.match(await get({ range: 'bytes=200000-' }), { status: 416, headers: { 'content-range': 'bytes */200000' } })
      const ignored: Record<string, string>[] = [
        { range: 'bytes=9-5' },
        { range: 'bytes=0-1,5-6' },
        { range: 'bytes=5-', 'if-range': '"old"' }
      ]
      for (const headers of ignored) t.equal((await get(headers)).text, CONTENT, JSON.stringify(headers))
    })
  }

  t.test('events arrive while their job runs', { skip }, async t => {
    const events = goodRun()
    const last = events.pop()!
    const { client, node } = await serveBehind(t, front, { events })
    let count = 0
    for await (const _ of client.follow('job-1')) if (++count === events.length) node.emit(last)
    t.equal(count, events.length + 1)
  })

  t.test('only a client that asks for the end record gets one', { skip }, async t => {
    const { target } = await serveBehind(t, front)
    const plain = await call(target, '/v1/jobs/job-1/events')
    const asked = await call(target, '/v1/jobs/job-1/events', { headers: { 'gradmesh-end-record': 'true' } })
    t.equal(asked.text, `${plain.text}{"type":"end-of-stream"}\n`)
    t.equal(asked.headers['gradmesh-end-record'], 'true')
  })

  t.test('HEAD answers as GET does, without content, and the scheme of a token is case-insensitive', { skip }, async t => {
    const { target, person, completed } = await serveBehind(t, front, { events: [], metricsToken: 'a-token-for-the-metrics' })
    const reader = person('rita', 'read').token
    const requests: [string, string, number][] = [
      ['/', '', 200],
      ['/healthz', '', 200],
      ['/v1/jobs', '', 401],
      ['/v1/jobs', reader, 200],
      ['/v1/jobs/job-1/events?live=false', reader, 200],
      ['/v1/jobs/none', reader, 404],
      [FILE, reader, 200],
      ['/v1/backup', reader, 403],
      ['/v1/backup', target.token, 200],
      ['/metrics', 'a-token-for-the-metrics', 200]
    ]
    for (const [path, token, status] of requests) {
      const headers = { authorization: token && `bearer ${token}` }
      const [get, head] = [await call(target, path, { headers }), await call(target, path, { headers, method: 'HEAD' })]
      t.same([get.status, head.status, head.text], [status, status, ''], path)
      t.equal(head.headers['content-type'], get.headers['content-type'])
      if (status === 200 && 'content-length' in head.headers) t.equal(head.headers['content-length'], get.headers['content-length'])
    }
    t.same(completed, ['temporary'], 'HEAD does not read the file')
    t.equal((await call(target, FILE, { method: 'HEAD' })).headers['content-length'], '200000')
    t.equal((await call(target, '/v1/jobs/job-1/events', { method: 'HEAD' })).status, 200, 'it does not wait for the end of a job')
  })
}
