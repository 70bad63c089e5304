import * as dagCbor from '@ipld/dag-cbor'
import t from 'tap'
import { featuresOf, kindFeatures, readJobRecord } from '../../jobs/compatibility.ts'
import { RETIRED_FEATURES } from '../../jobs/earlier-releases.ts'
import { RULES_FEATURE, requirementsOf } from '../../jobs/records.ts'
import { trainingKind } from '../../training/job/kind.ts'
import { jobRecord } from '../../training/job/records.ts'
import { defaults } from '../processes/defaults.ts'

const spec = { ...defaults, batch: 8 }
const fingerprint = { count: 640, testCount: 100, shape: [1, 28, 28], classes: 10, digest: 'd' }
const resolved = { ...spec, accumulate: 1, priority: 5, slice: 60_000, strategyOptions: {} }
const record = { job: 'abc', spec: resolved, submitted: 1, submitter: 'a', voters: ['a'], fingerprint }

t.test("every new job needs this release's rules, and a stored job does not", async t => {
  const kind = trainingKind({ data: {} })
  t.same(kindFeatures(kind), [RULES_FEATURE])
  t.notOk(RETIRED_FEATURES.includes(RULES_FEATURE))
  t.same(readJobRecord('abc', dagCbor.encode(record), [kind]), record)
})

t.test('a record that hides --on-split auto is read with it', async t => {
  t.equal(jobRecord.decode(dagCbor.encode({ ...record, spec: { ...spec, onSplit: 'wait' }, mayBranch: true })).spec.onSplit, 'auto')
})

t.test('a stored record is read although it requires features that every node now has', async t => {
  const stored = { ...record, requires: ['owners', 'script:2', 'storage:hdfs', 'tables:3'] }
  t.same(readJobRecord('abc', jobRecord.encode(stored), [trainingKind({ data: {} })]), stored)
})

t.test('the features of this release fit into its capabilities', async t => {
  const features = featuresOf([trainingKind({ data: {} })])
  t.ok(features.length <= 256 && features.every(feature => feature.length <= 64))
})

t.test('a stored specification gets the defaults that it does not state', async t => {
  t.same(jobRecord.decode(dagCbor.encode({ ...record, spec })).spec, resolved)
  const older = { ...spec, earlyStop: 2, lora: 4, shareData: false }
  t.same(jobRecord.decode(dagCbor.encode({ ...record, spec: older })).spec, {
    ...resolved,
    earlyStop: 2,
    keepBest: 'loss',
    lora: 4,
    loraAlpha: 4
  })
  t.throws(() => jobRecord.decode(dagCbor.encode({ ...record, spec: defaults })), {
    name: 'MalformedError',
    message: /exactly one of batch/
  })
})

t.test('a record without a format version is read, and one with a newer version is refused', async t => {
  t.same(jobRecord.decode(dagCbor.encode(record)), record)
  t.match(dagCbor.decode(jobRecord.encode(record)), { format: 1 })
  t.throws(() => jobRecord.decode(dagCbor.encode({ ...record, format: 2 })), /job record has format version 2/)
  t.throws(() => jobRecord.decode(dagCbor.encode({ ...record, specVersion: 2 })), /specification of job abc has format version 2/)
})

t.test('a node can say what a job needs even if it cannot read the job', async t => {
  const needy = { ...record, requires: ['field:unheard-of'] }
  t.same(jobRecord.decode(jobRecord.encode(needy)), needy)
  const unreadable = dagCbor.encode({ requires: needy.requires, body: new Uint8Array([0xff]) })
  t.same(requirementsOf(unreadable), needy.requires)
  t.throws(
    () => readJobRecord('abc', unreadable, [trainingKind({ data: {} })]),
    /job abc needs field:unheard-of, which this node's release/
  )
})
