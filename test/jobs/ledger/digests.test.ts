import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { Reader } from '../../../jobs/bytes.ts'
import { digestsOf, missingSections } from '../../../jobs/ledger/digests.ts'
import { commit, createLedger, type Ledger } from '../../../jobs/ledger/index.ts'
import { decodeMessage, encodeMessage } from '../../../jobs/ledger/messages.ts'
import { readSection } from '../../../jobs/ledger/sections.ts'

const spec = { job: 'j', samples: 300_000, rangeSize: 1, epochs: 2 }

/** Returns how many bytes `from` sends to `to` in reply to its digests. */
function exchange(from: Ledger, to: Ledger): number {
  const asked = encodeMessage({ type: 'digest', claim: { seq: 1, at: [] }, reply: false, digests: digestsOf(to) })
  const heard = decodeMessage(asked, from)
  if (heard.type !== 'digest') throw new Error(heard.type)
  let bytes = 0
  for (const sections of missingSections(from, heard.digests)) {
    bytes += sections.length
    const reader = new Reader(sections, 'sections')
    while (!reader.done) readSection(reader, to)
  }
  return bytes
}

t.test('only the sections of a long epoch in which a peer is missing something are sent', t => {
  const [a, b] = [createLedger(spec), createLedger(spec)]
  const rng = createRng('digests')
  for (let range = 0; range < 200_000; range++) {
    const trainer = `trainer-${rng.int(8)}`
    for (const ledger of [a, b]) commit(ledger, 0, range, trainer)
  }
  t.equal(exchange(a, b), 0)
  commit(a, 0, 7, 'trainer-0, again')
  commit(a, 0, 250_000, 'trainer-1')
  commit(b, 0, 299_999, 'trainer-2')
  const whole = exchange(a, createLedger(spec))
  t.ok(exchange(a, b) < whole / 50)
  t.ok(exchange(b, a) < whole / 50)
  t.same(a.epochs[0]!.digest, b.epochs[0]!.digest)
  t.equal(b.epochs[0]!.ranges, 200_002)
  t.same(digestsOf(a), digestsOf(b))
  t.equal(exchange(a, b), 0)
  t.end()
})

t.test('a peer with an empty ledger gets everything, whatever the length of an epoch', t => {
  for (const samples of [1, 1024, 1025, 300_000]) {
    const [a, b] = [createLedger({ ...spec, samples }), createLedger({ ...spec, samples })]
    for (let range = 0; range < samples; range++) commit(a, 0, range, 'a')
    exchange(a, b)
    t.same(digestsOf(b), digestsOf(a), `${samples} ranges`)
    t.equal(b.low, 1)
  }
  t.end()
})
