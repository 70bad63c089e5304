import * as fc from 'fast-check'
import t from 'tap'
import { createRng, shuffle, systemClock } from '../../../common/index.ts'
import { savedAuthority } from '../../../mesh/admission/index.ts'
import type { Host } from '../../../mesh/host.ts'
import { createIdentity } from '../../../mesh/identity/index.ts'
import { BUCKETS } from '../../../mesh/records/messages.ts'
import { CertificateCache, MAX_TTL_MS, type SignedRecord, signRecord, verifyRecord } from '../../../mesh/records/record.ts'
import type { Records } from '../../../mesh/records/records.ts'
import { type KindRule, type Ownership, RecordStore } from '../../../mesh/records/store.ts'
import { createRevocations } from '../../../mesh/revocation.ts'
import { testSeed } from '../../seed.ts'
import { admittedBy, newAuthority } from '../fixtures.ts'

const now = 1_000_000

function record(part: Partial<SignedRecord>): SignedRecord {
  const none = new Uint8Array(0)
  return { kind: 'k', key: 'x', author: 'a', sequence: 1, expiry: now + 1000, payload: none, signature: none, certificate: none, ...part }
}

t.test('all stores converge, in whatever order the records arrive', async t => {
  const seed = testSeed()
  t.comment('seed', seed)
  const some = fc.array(
    fc.record({ key: fc.constantFrom('a', 'b', 'c'), author: fc.constantFrom('a', 'b', 'c'), sequence: fc.integer({ min: 1, max: 4 }) }),
    { maxLength: 20 }
  )
  await fc.assert(
    fc.property(some, fc.constantFrom<Ownership>('self', 'first', 'any'), fc.integer(), (parts, owner, order) => {
      const stores = [0, 1, 2].map(i => {
        const store = new RecordStore()
        store.define('k', { owner })
        for (const part of shuffle([...parts], createRng(`${order}/${i}`))) store.accept(record(part), now)
        return store
      })
      const [first, ...others] = stores.map(s =>
        JSON.stringify([
          s.digest(now),
          s
            .list('k', now)
            .map(r => [r.key, r.author, r.sequence])
            .sort()
        ])
      )
      return others.every(o => o === first)
    }),
    { seed, numRuns: 500 }
  )
})

t.test('a record is accepted only from an author that may write its key', async t => {
  const store = new RecordStore()
  store.define('own', { owner: 'self' })
  store.define('job', { owner: 'first' })
  t.equal(store.accept(record({ kind: 'own', key: 'b', author: 'a' }), now), false)
  t.equal(store.accept(record({ kind: 'own', key: 'a', author: 'a' }), now), true)
  t.equal(store.accept(record({ kind: 'job', key: 'j', author: 'b' }), now), true)
  t.equal(store.accept(record({ kind: 'job', key: 'j', author: 'c', sequence: 9 }), now), false)
  t.equal(store.accept(record({ kind: 'job', key: 'j', author: 'b', sequence: 2 }), now), true)
  t.throws(() => store.checkOwner('own', 'b', 'a', now), { name: 'InvalidParametersError' })
  t.throws(() => store.checkOwner('job', 'j', 'a', now), { name: 'InvalidParametersError', message: /belongs to b/ })
  store.checkOwner('other', 'j', 'a', now)
  // A rule that is registered later removes the records that violate it.
  store.accept(record({ kind: 'late', key: 'b', author: 'a' }), now)
  store.define('late', { owner: 'self' })
  t.equal(store.get('late', 'b', now), undefined)
})

t.test("any node can write another node's key once it has expired, but not with an older version", async t => {
  const store = new RecordStore()
  store.define('job', { owner: 'first' })
  const job = (part: Partial<SignedRecord>) => record({ kind: 'job', expiry: now + 100_000, ...part })
  store.accept(job({ author: 'a', sequence: 5, expiry: now + 10 }), now)
  t.equal(store.accept(job({ author: 'b', sequence: 6 }), now), false)
  t.equal(store.accept(job({ author: 'b', sequence: 4 }), now + 20), false)
  t.equal(store.accept(job({ author: 'b', sequence: 6 }), now + 20), true)
  t.equal(store.get('job', 'x', now + 20)?.author, 'b')
})

t.test('an expired record is absent, and an older version that outlives it is ignored', async t => {
  const store = new RecordStore()
  store.accept(record({ sequence: 5, expiry: now + 10 }), now)
  t.ok(store.get('k', 'x', now + 9))
  t.equal(store.get('k', 'x', now + 10), undefined)
  t.same(store.list('k', now + 10), [])
  t.same(store.digest(now + 10), new Array(BUCKETS).fill(0))
  t.equal(store.accept(record({ sequence: 4, expiry: now + 100_000 }), now + 20), false)
  t.equal(store.accept(record({ sequence: 6, expiry: now + 15 }), now + 20), false, 'expired on arrival')
  t.equal(store.accept(record({ sequence: 6, expiry: now + 100_000 }), now + 20), true)
  store.forget(now + 100_000 + 3_600_001)
  t.equal(store.get('k', 'x', 0, true), undefined)
})

t.test('a full store accepts updates to its keys, and new keys once others have expired', async t => {
  const store = new RecordStore()
  for (let i = 0; i < 10_000; i++) store.accept(record({ key: `k${i}`, expiry: now + (i === 0 ? 10 : 1000) }), now)
  t.throws(() => store.accept(record({ key: 'one more' }), now), { name: 'OverloadedError' })
  t.equal(store.accept(record({ key: 'k5', sequence: 2 }), now), true)
  t.equal(store.accept(record({ key: 'one more' }), now + 20), true)
})

t.test('a record must be signed by its author, which must be a node of the mesh', async t => {
  const founder = newAuthority()
  const member = admittedBy(founder)
  const time = Date.now()
  const draft = { kind: 'k', key: 'x', author: member.identity.peer, sequence: time, expiry: time + 1000, payload: new Uint8Array([1, 2]) }
  const good = signRecord(draft, member)
  const check = (r: SignedRecord) => verifyRecord(r as Parameters<typeof verifyRecord>[0], founder, time, new CertificateCache())
  t.same(check(good), good)
  for (const change of [
    { payload: new Uint8Array([1, 3]) },
    { key: 'y' },
    { kind: 'l' },
    { sequence: time + 1 },
    { expiry: time + 2000 },
    { author: founder.identity.peer }
  ]) {
    t.throws(() => check({ ...good, ...change }), { name: /MalformedError|AdmissionError/ }, Object.keys(change)[0])
  }
  t.throws(() => check(signRecord({ ...draft, sequence: time + 3_600_000 }, member)), { name: 'MalformedError', message: /future/ })
  t.throws(() => check(signRecord({ ...draft, expiry: time + 2 * MAX_TTL_MS }, member)), { name: 'MalformedError', message: /longer/ })
  t.throws(() => check({ ...good, sequence: 2 ** 60 }), { name: 'MalformedError' })
  t.throws(() => check({ ...good, kind: 'k'.repeat(1000) }), { name: 'MalformedError' })
  t.throws(() => check({ ...good, key: '' }), { name: 'MalformedError' })
  t.throws(() => signRecord({ ...draft, payload: new Uint8Array(70_000) }, member), { name: 'TooLargeError' })
  t.throws(() => check({ ...good, payload: new Uint8Array(70_000) }), { name: 'TooLargeError' })

  const stranger = newAuthority()
  t.throws(() => check(signRecord({ ...draft, author: stranger.identity.peer }, stranger)), { name: 'AdmissionError' })
  const identity = createIdentity()
  const trainer = savedAuthority(identity, founder.mesh, founder.certifyTrainer(identity.peer))
  t.throws(() => check(signRecord({ ...draft, author: identity.peer }, trainer)), { name: 'MalformedError', message: /trainer/ })
  const cache = new CertificateCache()
  verifyRecord(good as Parameters<typeof verifyRecord>[0], founder, time, cache)
  founder.revoke(member.identity.peer, time)
  t.throws(() => verifyRecord(good as Parameters<typeof verifyRecord>[0], founder, time, cache), {
    name: 'AdmissionError',
    message: /revoked/
  })
})

t.test('a store at its count or size limit still has room for essential records', async t => {
  const payload = new Uint8Array(60_000)
  for (const part of [{}, { payload }]) {
    const store = new RecordStore()
    store.define('revocation', { owner: 'any', room: 2 })
    const fill = () => {
      for (let i = 0; i <= 10_000; i++) store.accept(record({ key: `k${i}`, ...part }), now)
    }
    t.throws(fill, { name: 'OverloadedError' })
    t.equal(store.accept(record({ kind: 'revocation', ...part }), now), true)
  }
})

t.test('a node that has filled the mesh with records can still be revoked', async t => {
  const log: string[] = []
  const records = {
    define: (kind: string, { room }: KindRule) => log.push(`${kind} ${room}`),
    get: () => undefined,
    list: () => [],
    on: () => () => {},
    forgetAuthor: (author: string) => log.push(`forget ${author}`),
    put: (kind: string, key: string) => log.push(`put ${kind} ${key}`)
  } as unknown as Records
  const host = { peer: 'a' } as Host
  createRevocations({ records, authority: newAuthority(), host, clock: systemClock, wallClock: Date.now, lasting: [] }).revoke('b')
  t.same(log, ['revocation 3', 'forget b', 'put revocation b'])
})
