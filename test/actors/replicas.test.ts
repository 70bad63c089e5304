import t from 'tap'
import type { ReplicaReply } from '../../actors/fenced/replica-core.ts'
import { Replicas } from '../../actors/fenced/replicas.ts'
import { cut } from '../../actors/fenced/snapshot.ts'
import { silentLogger } from '../../common/index.ts'
import { memoryStore } from './meshes.ts'

t.test('a replica is stored only on disk, and an existing reference to it stays readable after it is replaced', async t => {
  const store = memoryStore()
  let reads = 0
  const get = (key: string) => {
    reads++
    return store.get(key)
  }
  const replies: ReplicaReply[] = []
  const replicas = new Replicas({ store: { ...store, get }, logger: silentLogger, reply: (_, reply) => replies.push(reply) })
  const snapshot = (n: number) => cut({ version: 1, fields: new Map([['sa', new Uint8Array(100_000).fill(n)]]) })
  const install = async (epoch: number, base: ReturnType<typeof snapshot>) => {
    replicas.request('owner', { kind: 'install', name: 'x', epoch, round: epoch, seq: epoch, base, log: [] })
    while (replies.length < epoch) await new Promise(resolve => setImmediate(resolve))
  }
  const bytesOf = (base: ReturnType<Replicas['base']>) => Buffer.concat(base.map(b => b.bytes))
  await install(1, snapshot(1))
  const first = replicas.base('x')
  t.equal(reads, 0)
  t.ok(bytesOf(first).equals(bytesOf(snapshot(1))))
  t.equal(reads, first.length, 'each block is read when it is asked for')

  // Both go into one write, so the first never reaches the disk.
  replicas.request('owner', { kind: 'install', name: 'x', epoch: 2, round: 2, seq: 2, base: snapshot(2), log: [] })
  const second = replicas.base('x')
  await install(3, snapshot(3))
  t.ok(bytesOf(first).equals(bytesOf(snapshot(1))))
  t.ok(bytesOf(second).equals(bytesOf(snapshot(2))))
  t.ok(bytesOf(replicas.base('x')).equals(bytesOf(snapshot(3))))
  replicas.close()

  const again = new Replicas({ store, logger: silentLogger, reply: () => {} })
  t.ok(bytesOf(again.base('x')).equals(bytesOf(snapshot(3))), 'after a restart, too')
  again.close()
})

t.test('a change whose flush is deferred is acknowledged only once a flush has succeeded', async t => {
  const flushes: PromiseWithResolvers<void>[] = []
  const run = (write: () => void) => {
    write()
    flushes.push(Promise.withResolvers())
    return flushes.at(-1)!.promise
  }
  const replies: string[] = []
  const reply = (_: string, { name, kind }: ReplicaReply) => replies.push(`${name} ${kind}`)
  const replicas = new Replicas({ store: memoryStore(), deferredFlush: { actors: ['job'], run }, logger: silentLogger, reply })
  const turn = () => new Promise(resolve => setImmediate(resolve))
  const append = async (name: string) => {
    replicas.request('owner', { kind: 'append', name, epoch: 1, round: 1, after: { epoch: 0, seq: 0 }, entries: [Uint8Array.of(1)] })
    await turn()
  }
  for (const name of ['job/a', 'job/a', 'counter/a']) await append(name)
  const refused = t.rejects(replicas.promise('job/a', 2), /cannot be written/)
  await turn()
  for (const flush of flushes.splice(0)) flush.reject(new Error('the disk has failed'))
  await refused
  await append('job/b')
  t.same(replies, ['counter/a stored'])
  for (const flush of flushes) flush.resolve()
  await turn()
  t.same(replies, ['counter/a stored', 'job/b stored'])
})
