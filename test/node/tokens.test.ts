import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { AuditLog } from '../../node/access/audit-log.ts'
import { sharedRecords, tokensOf } from '../web/people.ts'

t.test('a token is known on every node, and only its hash is stored', async t => {
  const [records, saved] = [sharedRecords(), new Map<string, Uint8Array>()]
  const [a, b] = [tokensOf(records), tokensOf(records, saved)]
  const { token, id } = a.create({ name: 'alice', role: 'submit' }, 'root')
  t.match(b.find(token), { id, name: 'alice', role: 'submit', createdBy: 'root', hash: undefined })
  t.equal(b.find(`${token}x`), undefined)
  t.equal(saved.size, 1)
  t.notOk(String(saved.get(id)).includes(token.split('.')[2]))
})

t.test('tokens and revocations outlast the records of the node that wrote them, and an old record revives nothing', async t => {
  const [records, saved] = [sharedRecords(), new Map<string, Uint8Array>()]
  tokensOf(records, saved)
  const leaving = tokensOf(records)
  const [kept, revoked] = ['alice', 'bob'].map(name => leaving.create({ name, role: 'read' }, 'root'))
  const old = records.stored.get(revoked.id)!
  leaving.revoke('bob')
  const emptied = sharedRecords()
  tokensOf(emptied, saved).maintain()
  const newcomer = tokensOf(emptied)
  emptied.put(old.kind, old.key, old.payload)
  t.match(newcomer.find(kept.token), { name: 'alice', revoked: undefined })
  t.type(newcomer.find(revoked.token)?.revoked, 'number')
})

t.test('an expired token is refused and forgotten', async t => {
  const saved = new Map<string, Uint8Array>()
  const tokens = tokensOf(sharedRecords(), saved)
  const { token, expires } = tokens.create({ name: 'alice', role: 'read', ttl: 60_000 }, 'root')
  t.capture(Date, 'now', () => expires)
  tokens.maintain()
  t.same([tokens.find(token), tokens.list(), saved.size], [undefined, [], 0])
})

t.test('bad input is refused', async t => {
  const tokens = tokensOf()
  t.throws(() => tokens.create({ name: 'a b', role: 'read' }, 'root'), /name must have/)
  t.throws(() => tokens.create({ name: 'a', role: 'root' as never }, 'root'), /role must be one of read, submit, admin/)
  t.throws(() => tokens.create({ name: 'a', role: 'read', ttl: Number.NaN }, 'root'), /ttl must be/)
  t.throws(() => tokens.revoke(''), /no valid token/)
  for (const role of ['read', 'submit'] as const) tokens.create({ name: 'a', role }, 'root')
  t.throws(() => tokens.revoke('a'), /a has 2 tokens; give one of their ids/)
})

t.test('the audit log keeps a full file as the previous one, and counts the lines that it cannot read', async t => {
  const folder = t.testdir()
  const log = new AuditLog(folder)
  const entry = (time: number) => ({ time, user: 'root', action: 'POST /v1/leave', status: 200, host: 'a' })
  writeFileSync(join(folder, 'audit.jsonl'), `${'x'.repeat(8 * 2 ** 20)}\n${JSON.stringify({ format: 1, ...entry(1) })}\n`)
  log.add(entry(2))
  t.same(await log.latest(1), { entries: [entry(2)], skipped: 0 })
  t.same(await log.latest(5), { entries: [entry(1), entry(2)], skipped: 1 })
})
