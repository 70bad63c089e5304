import { encode } from 'cborg'
import t from 'tap'
import { absentHistoryWarning } from '../../../jobs/events/absent-history.ts'
import { training } from '../../training/job/jobs.ts'

const offer = { key: 'job-1/late', author: 'late', payload: encode([{ name: 'model.onnx', cid: 'c', bytes: 1 }]) }
const meshOf = (...alive: string[]) => ({ peer: 'a', alive: () => alive, records: { list: () => [offer] } })
const job = { kind: training, record: { job: 'job-1', voters: ['a', 'first'] }, group: { voters: ['a', 'last'] } }

t.test('the history of a job is complete while all of its nodes run', async t => {
  t.equal(absentHistoryWarning(meshOf('a', 'first', 'last', 'late'), job), undefined)
})

t.test('the warning names the absent nodes that started the job, trained it last, or hold its files', async t => {
  t.match(absentHistoryWarning(meshOf('a'), job), { level: 'warn', absent: ['first', 'last', 'late'], message: /may be incomplete/ })
})
