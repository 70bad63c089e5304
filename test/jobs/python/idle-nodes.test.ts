import t from 'tap'
import { IdleNodes, idleEvent, STARTED_LATE } from '../../../jobs/events/idle-nodes.ts'

t.test("a job's last lines name each machine that never trained, with the latest reason", async t => {
  const idle = new IdleNodes()
  for (const node of ['late', 'slow', 'broken']) idle.observe(idleEvent(node, 'it installs'))
  idle.observe({ type: 'log', level: 'error', message: 'the disk is full', node: 'broken', idleNode: 'broken' })
  idle.observe(idleEvent('broken', STARTED_LATE))
  t.same(idle.lines(), [], 'no machine has trained')
  idle.observe({ type: 'generation', job: 'j', generation: 1, members: ['1', '2'], slots: ['a/cpu:0', 'late/gpu:0'], reason: '' })
  t.same(idle.lines(), ['slow has not trained, because it installs', 'broken has not trained: the disk is full'])
})
