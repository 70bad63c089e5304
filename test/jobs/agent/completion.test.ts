// runs long
// Tests which trainer writes a job's last checkpoint, and what the job says if none can.
import t from 'tap'
import { GradmeshError, silentLogger } from '../../../common/index.ts'
import { JobCompletion } from '../../../jobs/agent/completion.ts'
import type { AgentContext } from '../../../jobs/agent/local-job.ts'
import { mainOrder } from '../../../jobs/original.ts'
import { jobOf, localJob, memberOn } from '../../training/job/jobs.ts'

t.test('the next trainer writes the checkpoint if the evaluator has no state yet, or hangs', async t => {
  const job = localJob(jobOf(), t.testdir())
  const trainers = ['a', 'b', 'c'].map(node => memberOn(node))
  const order = mainOrder(job.record, trainers).map(trainer => trainer.slice(2))
  const asked: string[] = []
  const completion = (able: string[], blocked: string[] = []) => {
    asked.length = 0
    const at = (_: unknown, node: string) => ({
      call: async (_: string, { unlessBlocked }: { unlessBlocked: boolean }) => {
        asked.push(node)
        if (unlessBlocked && blocked.includes(node)) return null
        if (!able.includes(node)) throw new GradmeshError(`${node} has no state`)
        return { name: '00000007', step: 7 }
      }
    })
    return new JobCompletion({ runtime: { at }, logger: silentLogger } as unknown as AgentContext)
  }
  t.same(await completion(order.slice(1)).checkpoint(job, trainers), { name: '00000007', step: 7 })
  t.same(asked, order.slice(0, 2))
  await completion(order, order.slice(0, 2)).checkpoint(job, trainers)
  t.same(asked, order)
  t.same(await completion(order, order).checkpoint(job, trainers), { name: '00000007', step: 7 })
  t.same(asked, [...order, order[0]], 'if all hang, one of them has to save its state')
  await t.rejects(completion([]).checkpoint(job, trainers), { message: `${order[2]} has no state` })
  t.equal(await completion(order).checkpoint(job, []), undefined)
})

for (const [kind, resumes, loss] of [
  ['new', undefined, /so the next run starts from the beginning$/],
  ['resumed', { job: 'j0', step: 12 }, /so the steps since the last checkpoint are lost$/]
] as const) {
  t.test(`a ${kind} job that fails before its first checkpoint says what is lost`, async t => {
    const job = localJob({ ...jobOf(), ...(resumes && { resumes }) }, t.testdir())
    const events = t.capture(job, 'add').args
    const published = Promise.withResolvers()
    const mesh = { peer: 'a', records: { list: () => [], put: published.resolve } }
    const runtime = { at: () => ({ call: () => Promise.reject(new GradmeshError('it has no state')) }) }
    new JobCompletion({ mesh, runtime, logger: silentLogger } as unknown as AgentContext).fail(job, 'a mistake', [memberOn('a')])
    await published.promise
    t.match(events().flat(), [
      { level: 'warn', message: loss },
      { state: 'failed', message: 'a mistake' }
    ])
  })
}
