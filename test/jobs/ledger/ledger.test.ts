// runs long
import * as fc from 'fast-check'
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import {
  commit,
  createLedger,
  encodeLedger,
  isComplete,
  isFinished,
  type Ledger,
  mergeLedger,
  resumeLedger,
  sampleCounts
} from '../../../jobs/ledger/index.ts'
import { testSeed } from '../../seed.ts'

const seed = testSeed()
t.comment('seed', seed)

const spec = { job: 'j', samples: 47, rangeSize: 5, epochs: 3 }
const names = ['a', 'b', 'c', 'déjà vu']

/** Returns every trainer that is known to have committed the range. */
function committers(ledger: Ledger, epoch: number, range: number): string[] {
  const record = ledger.epochs[epoch]
  if (record === undefined || record.committer[range] === 0) return []
  return [record.committer[range] - 1, ...(record.extra.get(range) ?? [])].map(i => ledger.names[i])
}

const commits = fc.array(fc.record({ epoch: fc.nat(2), range: fc.nat(9), trainer: fc.constantFrom(...names) }), { maxLength: 60 })
type Commits = { epoch: number; range: number; trainer: string }[]

function ledgerOf(list: Commits): Ledger {
  const ledger = createLedger(spec)
  for (const { epoch, range, trainer } of list) commit(ledger, epoch, range, trainer)
  return ledger
}

function merged(...parts: Ledger[]): Ledger {
  const ledger = createLedger(spec)
  for (const part of parts) mergeLedger(ledger, encodeLedger(part))
  return ledger
}

/** Returns everything that can be observed of a ledger, except for the order in which it learned it. */
function contents(ledger: Ledger) {
  return Array.from({ length: spec.epochs }, (_, epoch) => ({
    ...sampleCounts(ledger, epoch),
    complete: isComplete(ledger, epoch),
    digest: ledger.epochs[epoch]?.digest ?? [0, 0],
    committers: Array.from({ length: ledger.ranges }, (_, range) => committers(ledger, epoch, range).sort())
  }))
}

t.test('merging is commutative, associative and idempotent, and equals committing everything in one place', async t => {
  await fc.assert(
    fc.property(commits, commits, commits, (a, b, c) => {
      const [x, y, z] = [ledgerOf(a), ledgerOf(b), ledgerOf(c)]
      const all = contents(ledgerOf([...a, ...b, ...c]))
      t.same(contents(merged(x, y, z)), all)
      t.same(contents(merged(z, x, y)), all)
      t.same(contents(merged(x, merged(y, z))), all)
      t.same(contents(merged(merged(x, y), z, x, y)), all)
      t.equal(mergeLedger(merged(x, y), encodeLedger(x)), false)
    }),
    { seed, numRuns: 100 }
  )
})

t.test('every sample counts once, and a sample that is trained again counts as a duplicate', async t => {
  const ledger = createLedger({ job: 'j', samples: 23, rangeSize: 10, epochs: 2 })
  t.equal(ledger.ranges, 3)
  t.ok(commit(ledger, 0, 2, 'a'))
  t.same(sampleCounts(ledger, 0), { committed: 3, duplicated: 0 })
  t.notOk(commit(ledger, 0, 2, 'a'))
  t.ok(commit(ledger, 0, 2, 'b'))
  t.ok(commit(ledger, 0, 2, 'c'))
  t.same(sampleCounts(ledger, 0), { committed: 3, duplicated: 6 })
  commit(ledger, 0, 0, 'b')
  t.notOk(isComplete(ledger, 0))
  commit(ledger, 0, 1, 'b')
  t.same(sampleCounts(ledger, 0), { committed: 23, duplicated: 6 })
  t.ok(isComplete(ledger, 0))
  for (const range of [0, 1, 2]) commit(ledger, 1, range, 'a')
  t.ok(isFinished(ledger))
})

t.test('a checkpoint records how often each range was trained, but not by which trainer', async t => {
  const ledger = createLedger(spec)
  for (let range = 0; range < ledger.ranges; range++)
    for (const name of names.slice(0, 1 + (range % 3))) commit(ledger, 1, range, `${name}${range}`)
  const bytes = encodeLedger(ledger, true)
  const resumed = resumeLedger(spec, { epoch: 0, ledger: bytes })
  t.same([sampleCounts(resumed, 1), resumed.names.length], [sampleCounts(ledger, 1), 3])
  t.ok(bytes.length < encodeLedger(ledger).length)
})

t.test('a run with another range size resumes from the complete epochs', async t => {
  const ledger = createLedger(spec)
  for (let range = 0; range < ledger.ranges; range++) commit(ledger, 0, range, 'a')
  commit(ledger, 1, 3, 'b')
  const saved = { epoch: 1, ledger: encodeLedger(ledger) }
  t.same(contents(resumeLedger(spec, saved)), contents(ledger), 'all of it, where nothing has changed')
  for (const rangeSize of [3, 20]) {
    const other = { ...spec, rangeSize }
    t.throws(() => mergeLedger(createLedger(other), saved.ledger), { name: 'MalformedError', message: /ranges of 5/ })
    for (const from of [saved, { epoch: 1 }]) {
      const resumed = resumeLedger(other, from)
      t.same([sampleCounts(resumed, 0).committed, sampleCounts(resumed, 1).committed, resumed.low], [47, 0, 1])
    }
  }
  t.throws(() => resumeLedger({ ...spec, epochs: 1 }, { epoch: 2 }), { name: 'InvalidParametersError' })
})

t.test('sparse, dense and mixed sets survive encoding and are compact', async t => {
  const rng = createRng(seed)
  for (const kind of ['one trainer', 'two at random', 'fifty at random', 'halves', 'sparse']) {
    const big = { job: 'j', samples: 200_000, rangeSize: 2, epochs: 1 }
    const ledger = createLedger(big)
    for (let range = 0; range < ledger.ranges; range++) {
      if (kind === 'sparse' && rng.int(50) !== 0) continue
      const trainer =
        kind === 'one trainer'
          ? 0
          : kind === 'two at random'
            ? rng.int(2)
            : kind === 'fifty at random'
              ? rng.int(50)
              : range < 50_000
                ? 0
                : 1
      commit(ledger, 0, range, `t${trainer}`)
    }
    const bytes = encodeLedger(ledger)
    const copy = createLedger(big)
    t.ok(mergeLedger(copy, bytes))
    t.same(sampleCounts(copy, 0), sampleCounts(ledger, 0))
    t.same(copy.epochs[0]!.digest, ledger.epochs[0]!.digest)
    const limits: Record<string, number> = {
      'one trainer': 40,
      'two at random': 25_100,
      'fifty at random': 210_000,
      halves: 50,
      sparse: 4500
    }
    t.ok(bytes.length <= limits[kind], `${kind}: ${bytes.length} bytes`)
  }
})

t.test('malformed bytes from a peer are refused or harmless', async t => {
  const rng = createRng(seed + 1)
  const good = encodeLedger(ledgerOf((await fc.sample(commits, { seed, numRuns: 1 }))[0]))
  let refused = 0
  for (let i = 0; i < 3000; i++) {
    const ledger = createLedger(spec)
    const bytes = rng.int(2) === 0 ? good.slice() : Uint8Array.from({ length: rng.int(40) }, () => rng.int(256))
    for (let k = rng.int(4); k >= 0 && bytes.length > 0; k--) bytes[rng.int(bytes.length)] = rng.int(256)
    try {
      mergeLedger(ledger, bytes)
    } catch (error) {
      refused++
      t.equal((error as Error).name, 'MalformedError')
    }
    for (let epoch = 0; epoch < spec.epochs; epoch++) t.ok(sampleCounts(ledger, epoch).committed <= spec.samples)
    t.ok(ledger.epochs.length <= spec.epochs)
  }
  t.ok(refused > 100)
})

t.test('an invalid specification is refused with the name of the field', async t => {
  t.throws(() => createLedger({ ...spec, samples: 0 }), { name: 'InvalidParametersError', message: /samples/ })
  t.throws(() => createLedger({ ...spec, rangeSize: 0.5 }), { name: 'InvalidParametersError', message: /rangeSize/ })
  t.throws(() => createLedger({ ...spec, epochs: Number.NaN }), { name: 'InvalidParametersError', message: /epochs/ })
  t.throws(() => createLedger({ job: 'j', samples: 2 ** 30, rangeSize: 1, epochs: 2 }), { name: 'TooLargeError' })
  t.throws(() => commit(createLedger(spec), 0, 10, 'a'), RangeError)
  t.throws(() => commit(createLedger(spec), 0, 1, ''), { name: 'MalformedError' })
})

t.test('a ledger of a newer format version is refused', async t => {
  const bytes = encodeLedger(createLedger(spec))
  bytes[0] = 99
  t.throws(() => mergeLedger(createLedger(spec), bytes), { name: 'MalformedError', message: /format version 99.*upgrade gradmesh/ })
})
