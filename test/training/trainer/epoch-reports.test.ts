import t from 'tap'
import { commit, createLedger } from '../../../jobs/ledger/index.ts'
import { EpochReports } from '../../../training/trainer/loops/epoch-reports.ts'

t.test("a run's epochs are reported when they change, except those from before it was resumed", async t => {
  const ledger = createLedger({ job: 'j', samples: 4, rangeSize: 2, epochs: 3 })
  for (const range of [0, 1]) commit(ledger, 0, range, 'a')
  const reported: number[][] = []
  const reports = new EpochReports(ledger, (...counts) => reported.push(counts))
  commit(ledger, 1, 0, 'a')
  reports.report(1)
  for (const [epoch, range] of [
    [1, 1],
    [2, 0],
    [2, 1]
  ] as const) {
    commit(ledger, epoch, range, 'a')
  }
  reports.reportAll()
  reports.reportAll()
  t.same(reported, [
    [1, 2, 0],
    [1, 4, 0],
    [2, 4, 0]
  ])
})
