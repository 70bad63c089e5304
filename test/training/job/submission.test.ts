// Tests that an impossible job is refused before it starts.
import t from 'tap'
import { commit, createLedger, encodeLedger } from '../../../jobs/ledger/index.ts'
import type { JobSpec } from '../../../node/service-types.ts'
import { checkStrategy } from '../../../training/job/checks.ts'
import { checkBatch, withEpochs, zeroLrWarning } from '../../../training/job/length.ts'
import { atEpochStart, checkResumePoint, manifestAtEpochStart } from '../../../training/job/resume-point.ts'
import { jobOf } from './jobs.ts'

const defaults = jobOf({ trainers: 1 }).spec

t.test('backup workers require enough trainers and a fixed batch size', async t => {
  const spec = { ...defaults, batch: 8, strategyOptions: { 'backup-workers': 2 } }
  t.doesNotThrow(() => checkStrategy({ ...spec, trainers: 3 }))
  t.doesNotThrow(() => checkStrategy({ ...spec, trainers: 'all' }))
  t.throws(() => checkStrategy({ ...spec, trainers: 2 }), { name: 'InvalidParametersError', message: /none of 2 trainers.*--trainers 3/ })
  const { batch: _, ...rest } = spec
  t.throws(() => checkStrategy({ ...rest, globalBatch: 24, trainers: 3 }), { name: 'InvalidParametersError', message: /give --batch/ })
})

t.test("a synchronous job needs enough samples for a whole step, and an asynchronous job for one trainer's step", async t => {
  const spec: JobSpec = { ...defaults, batch: 8 }
  const wrong = { name: 'InvalidParametersError' }
  t.doesNotThrow(() => checkBatch(spec, 2, 16))
  t.throws(() => checkBatch(spec, 3, 16), { ...wrong, message: /^a batch of 24 over all trainers is larger than the 16 samples/ })
  t.doesNotThrow(() => checkBatch({ ...spec, strategy: 'gossip' }, 3, 16))
  t.throws(() => checkBatch({ ...spec, strategy: 'gossip', accumulate: 3 }, 3, 16), { ...wrong, message: /^a batch of 24 is larger/ })
})

t.test('every strategy refuses an unknown option', async t => {
  for (const strategy of ['allreduce', 'local-sgd', 'gossip', 'ssp', 'moshpit']) {
    const wrong = { ...defaults, batch: 8, strategy, strategyOptions: { nonsense: 8 } }
    t.throws(() => checkStrategy(wrong), { name: 'InvalidParametersError', message: /nonsense/ })
  }
})

t.test('a run can resume mid-epoch only if every sample is then trained once', async t => {
  const spec: JobSpec = { ...defaults, batch: 8, epochs: 4 }
  const gossip: JobSpec = { ...spec, strategy: 'gossip' }
  const ledger = createLedger({ job: 'j', samples: 64, rangeSize: 32, epochs: 4 })
  for (const range of [0, 1]) commit(ledger, 0, range, 'a')
  const between = {
    state: '',
    strategy: {},
    seed: 1,
    data: 'd',
    progress: { step: 8, epoch: 1, position: 0 },
    ledger: encodeLedger(ledger)
  }
  commit(ledger, 2, 0, 'a')
  const ahead = { ...between, ledger: encodeLedger(ledger) }
  const { ledger: _, ...synchronous } = { ...between, progress: { step: 9, epoch: 1, position: 8 } }
  const other = { isInPlace: false, isResplit: false, description: 'a.csv has changed' }
  const goesOn = (saved: typeof synchronous, next: JobSpec, data?: typeof other) =>
    t.doesNotThrow(() => checkResumePoint('run', saved, next, data))
  const refused = (saved: typeof synchronous, next: JobSpec, message: RegExp, data?: typeof other) =>
    t.throws(() => checkResumePoint('run', saved, next, data), { name: 'InvalidParametersError', message })

  for (const next of [spec, gossip, { ...gossip, batch: 5, seed: 2 }]) goesOn(between, next, other)
  goesOn(ahead, gossip)
  goesOn(ahead, { ...gossip, strategy: 'ssp', batch: 4, accumulate: 2 })
  goesOn(synchronous, { ...spec, batch: 5 })
  refused(ahead, { ...gossip, batch: 16 }, /run .*epoch 2.*another batch.*--epochs 3 first/)
  refused(ahead, spec, /--strategy allreduce/)
  refused(ahead, { ...gossip, epochs: 2 }, /pass --epochs 3 or more/)
  refused(synchronous, gossip, /--strategy gossip.*--epochs 2 first/)
  refused(synchronous, { ...spec, seed: 2 }, /another --seed/)
  refused(synchronous, spec, /other data.*--epochs 2 first.*or add --restart-epoch/, other)
  refused(synchronous, spec, /^a\.csv has changed.*; restore the data, or add --restart-epoch/, { ...other, isInPlace: true })

  for (const saved of [synchronous, ahead]) {
    for (const next of [spec, gossip]) goesOn(atEpochStart(saved), { ...next, seed: 2 }, other)
    const manifest = JSON.stringify({ ...saved.progress, counted: 8, ledger: 'text', seed: 1 })
    t.strictSame(JSON.parse(manifestAtEpochStart(manifest, saved)), { step: saved.progress.step, epoch: 1, position: 0, seed: 1 })
  }
  t.equal(atEpochStart(between), between)
})

t.test('the remaining steps are computed for the trainers that will take them', async t => {
  const gossip: JobSpec = { ...defaults, batch: 8, strategy: 'gossip', epochs: 100, steps: 40 }
  const progress = { step: 20, epoch: 2, position: 32 }
  const epochs = (total: number, from?: Parameters<typeof withEpochs>[3]) => withEpochs(gossip, total, 64, from).epochs
  t.equal(epochs(8), 5)
  t.equal(epochs(8, { progress }), 5, 'as many trainers as before')
  t.equal(epochs(32, { progress }), 13, 'four in the place of one')
  t.equal(epochs(8, { progress: { step: 20, epoch: 10, position: 0 } }), 13, 'one in the place of four')
  t.equal(epochs(16, { progress: { ...progress, step: 18 }, taken: 10 }), 10, 'one faster than the other')
  t.equal(epochs(8, { progress: { ...progress, step: 50 } }), 3, 'an epoch that is begun is ended')
  t.equal(withEpochs(gossip, 8, 64).steps, undefined)
  const { strategy: _, ...rest } = gossip
  const resumed = { ...rest, strategy: 'allreduce', resume: 'run' }
  t.same(withEpochs(resumed, 8, 64, { progress }), resumed)
})

t.test('steps with a learning rate of 0 are reported', async t => {
  const spec: JobSpec = { ...defaults, batch: 8, epochs: 4, schedule: { policy: 'cosine', maxSteps: 16 } }
  t.match(zeroLrWarning(spec, 8, 64), /the learning rate is 0 from step 16 on.*--max-steps 32/)
  t.match(zeroLrWarning(spec, 32, 64, { progress: { step: 16, epoch: 2, position: 0 } }), /--max-steps 20/)
  t.equal(zeroLrWarning({ ...spec, steps: 16 }, 8, 64), undefined)
  t.equal(zeroLrWarning({ ...spec, epochs: 2 }, 8, 64), undefined)
  t.equal(zeroLrWarning({ ...spec, schedule: { policy: 'cosine', maxSteps: 16, min: 0.1 } }, 8, 64), undefined)
  t.equal(zeroLrWarning({ ...spec, schedule: { policy: 'fixed' } }, 8, 64), undefined)
})
