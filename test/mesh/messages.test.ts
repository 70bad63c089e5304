import t from 'tap'
import * as calls from '../../actors/calls/messages.ts'
import type { Message } from '../../common/protobuf/index.ts'
import * as admission from '../../mesh/admission/messages.ts'
import * as agreement from '../../mesh/agreement/messages.ts'
import * as control from '../../mesh/control/messages.ts'
import * as membership from '../../mesh/membership/messages.ts'
import * as records from '../../mesh/records/messages.ts'

const b = (...values: number[]) => Uint8Array.from(values)
const time = 1_790_000_000_123
const ballot = { round: 300, peer: 'a', nonce: 2 ** 32 - 1 }
const failure = { name: 'E', message: 'größe 😀', retryable: true }
const entry = { kind: 'k', key: 'x', author: 'a', sequence: time }
const record = { ...entry, expiry: time + 1, payload: b(1), signature: b(2), certificate: b(3), format: 1 }
const member = { peer: 'p', epoch: time, incarnation: 2, state: 3, addresses: ['/a', ''], version: b(1), by: 'q', proof: b(2) }

t.test('every field of every message has the bytes that release 0.2.0 wrote for it', async t => {
  function check<T>(message: Message<T>, value: Partial<T>, written: string): void {
    t.equal(Buffer.from(message.encode(value)).toString('base64'), written)
    t.strictSame(message.decode(new Uint8Array(Buffer.from(written, 'base64'))), { ...message.decode(b()), ...value })
  }
  check(
    calls.ActorCall,
    { actor: 'a', key: 'k', method: 'm', argument: b(1), caller: 'c', sequence: 2 ** 53 - 1, again: true, activation: 'v' },
    'CgFhEgFrGgFtIgEBKgFjMP////////8POAFCAXY='
  )
  check(
    calls.ActorCall,
    { sender: 's', epoch: 2 ** 32, chain: ['x', 'y'], traceparent: 'p', tracestate: 't', choice: 2, pinned: true, event: 'e', input: 'i' },
    'SgFzUICAgIAQWgF4WgF5YgFwagF0cAJ4AYIBAWWKAQFp'
  )
  check(calls.ActorCall, { actor: '\ufeff\ufffd', key: 'é\ud800😀\udfff', epoch: 2 ** 32 - 1 }, 'Cgbvu7/vv70SDMOp7aCA8J+YgO2/v1D/////Dw==')
  check(
    calls.ActorReply,
    { value: b(1), activation: 'v', elsewhere: '', refused: 'r', failure },
    'CgEBEgF2GgAiAXIqEwoBRRIMZ3LDtsOfZSDwn5iAGAE='
  )
  check(admission.Hello, { mesh: 'm', certificate: b(1), grant: b(2), proof: b(3), time }, 'CgFtEgEBGgECIgEDKPvYwaKMNA==')
  check(admission.Verdict, { accepted: true, reason: 'r', certificate: b(1), issued: b(2), later: true, time: 0 }, 'CAESAXIaAQEiAQIoATAA')
  check(
    agreement.AgreementMessage,
    { kind: 2, key: 'k', ballot, other: ballot, value: b(1), report: b(2), group: 'g', reason: 3, forced: true },
    'CAISAWsaDAisAhIBYRj/////DyIMCKwCEgFhGP////8PKgEBMgECOgFnQANIAQ=='
  )
  check(
    agreement.StoredRegister,
    { form: 1, group: 'g', promised: ballot, accepted: ballot, value: b(1), decided: true, forced: true },
    'CAESAWcaDAisAhIBYRj/////DyIMCKwCEgFhGP////8PKgEBMAE4AQ=='
  )
  check(
    control.Frame,
    { id: 1, request: { protocol: '/p', payload: b(1), deadline: 30_000 }, failure },
    'CAESCwoCL3ASAQEYsOoBIhMKAUUSDGdyw7bDn2Ug8J+YgBgB'
  )
  check(control.Frame, { reply: b(), cancel: {}, item: b(1), end: {} }, 'GgAqADIBAToA')
  check(
    membership.MembershipMessage,
    { kind: 7, probe: 1, target: 't', epoch: time, incarnation: 4, digest: 2 ** 31 + 5, reply: true, records: [member] },
    'CAcQARoBdCD72MGijDQoBDUFAACAOAFCHQoBcBD72MGijDQYAiADKgIvYSoAMgEBOgFxQgEC'
  )
  check(records.Record, record, 'CgFrEgF4GgFhIPvYwaKMNCj82MGijDQyAQE6AQJCAQNIAQ==')
  check(records.Records, { records: [record] }, 'CiIKAWsSAXgaAWEg+9jBoow0KPzYwaKMNDIBAToBAkIBA0gB')
  check(records.Digest, { buckets: [0, 1, 2 ** 32 - 1] }, 'CAAIAQj/////Dw==')
  check(records.Difference, { buckets: [0, 255], entries: [entry] }, 'CAAI/wESEAoBaxIBeBoBYSD72MGijDQ=')
  check(records.Wanted, { entries: [entry, entry] }, 'ChAKAWsSAXgaAWEg+9jBoow0ChAKAWsSAXgaAWEg+9jBoow0')
})

t.test('default values are not sent, and unknown fields are skipped', async t => {
  const empty = { value: b(), activation: '', arrays: '' }
  t.equal(calls.ActorReply.encode(empty).length, 0)
  t.strictSame(calls.ActorReply.decode(b(0x78, 1, 0x7a, 2, 9, 9, 0x7d, 1, 2, 3, 4)), empty)
})

t.test('a repeated field is refused at its limit, before the rest is read', async t => {
  function check<T>(message: Message<T>, name: keyof T, element: unknown, limit: number): void {
    const full = message.encode({ [name]: Array(limit).fill(element) } as Partial<T>)
    t.equal((message.decode(full)[name] as unknown[]).length, limit)
    // Only the tag of the next element follows.
    t.throws(() => message.decode(Buffer.concat([full, full.subarray(0, 1)])), new RegExp(`more than ${limit} elements`))
  }
  check(calls.ActorCall, 'chain', 'x', 64)
  check(membership.MembershipMessage, 'records', {}, 64)
  check(membership.MemberRecord, 'addresses', '', 8)
  check(records.Records, 'records', {}, 1024)
  check(records.Digest, 'buckets', 0, 256)
  check(records.Difference, 'buckets', 0, 256)
  check(records.Difference, 'entries', {}, 20_000)
  check(records.Wanted, 'entries', {}, 20_000)
})

t.test('a damaged message is refused, and one that cannot be encoded does not damage the next', async t => {
  t.throws(() => records.Entry.decode(b(0x0a, 5, 1)), RangeError)
  t.throws(() => records.Entry.decode(b(0x20, ...Array(8).fill(0xff), 1)), /not a safe integer/)
  t.throws(() => records.Wanted.decode(b(0x0a, 1, 0x0a, 1, 0x61)), /past the end/)
  t.throws(() => records.Wanted.encode({ entries: [{ ...entry, sequence: Number.NaN }] }))
  t.strictSame(control.Frame.encode({ id: 1 }), b(8, 1))
})
