import t from 'tap'
import { createView, observe, progressLine } from '../../../library/job-view.ts'
import type { JobEvent } from '../../../node/service-types.ts'
import { JobHistory } from '../../../web/history/job-history.ts'
import { goodRun } from '../../cli/fake-node.ts'

const group = (members: string[], reason: string): JobEvent => {
  return { type: 'generation', job: 'j', generation: 1, members, hosts: members, slots: members.map(name => `${name}/cpu:0`), reason }
}
const printed = (node: string): JobEvent => ({
  type: 'log',
  level: 'info',
  message: 'tick',
  node,
  printed: { device: 'cpu:0', isMain: node === 'a' }
})
const doubt = (node: string): JobEvent => ({ type: 'log', level: 'warn', message: 'a doubt', node })

t.test('the main log has each line once, and tells a lost trainer from one that has left', async t => {
  const history = new JobHistory()
  const changes = [group(['a', 'b', 'c'], 'joined 1'), group(['a', 'c'], 'lost 1'), group(['a'], 'released 1')]
  for (const event of [group(['a', 'b'], 'start'), ...[...'abab'].map(printed), ...[...'a'].map(doubt), ...changes]) history.add(event)
  t.same(
    history.logs('main').lines.map(({ message }) => message.split(';')[0]),
    ['started 2 trainers on a and b', 'tick', 'tick', 'a doubt', 'c joined', 'lost b', 'c left the job']
  )
  t.equal(history.logs().total, 9, 'the log of every trainer has those lines and the output of the others')
  t.match(history.summary().timeline.slice(2), [{ departure: 'lost' }, { departure: 'left' }])
})

t.test("the terminal's share of the exchange counts all phases that the dashboard shows", async t => {
  const view = createView({ job: 'j', epochs: 1, epochSize: 0 })
  const times = { computeMs: 30, exchangeMs: 10, updateMs: 40, dataWaitMs: 5, saveMs: 15 }
  for (const event of goodRun()) if (event.type === 'metrics') observe(view, { ...event, ...times })
  t.match(progressLine(view), ' 10 % in exchange')
})
