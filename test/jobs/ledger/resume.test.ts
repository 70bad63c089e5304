import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { commit, createLedger, createLedgerCore, type LedgerEvent, ledgerStep } from '../../../jobs/ledger/index.ts'

t.test('epochs that a checkpoint holds are not reported again', async t => {
  const ledger = createLedger({ job: 'j', samples: 30, rangeSize: 10, epochs: 3 })
  for (const epoch of [0, 1]) for (let range = 0; range < ledger.ranges; range++) commit(ledger, epoch, range, 'a')
  const state = createLedgerCore('a', ledger.spec, ledger)
  const env = { now: 0, random: createRng('reported') }
  const completed: number[] = []
  const carryOut = (event: LedgerEvent) => {
    const effects = ledgerStep(state, event, env)
    for (const e of effects) if (e.type === 'complete') completed.push(e.epoch)
    const train = effects.find(e => e.type === 'train')
    if (train !== undefined) carryOut({ type: 'trained', epoch: train.epoch, range: train.range })
  }
  carryOut({ type: 'start', alive: ['a'], joining: false })
  t.same(completed, [2])
})
