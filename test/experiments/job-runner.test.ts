import t, { type Test } from 'tap'
import { NotFoundError, UnreachableError } from '../../common/index.ts'
import { JobRunner } from '../../experiments/job-runner.ts'
import type { JobSpec, NodeService } from '../../node/service-types.ts'

/** Runs one job on a scripted node, and returns what happened in order. */
async function runJob(t: Test, script: { state?: string; collectError?: Error; markError?: Error }): Promise<string[]> {
  const calls: string[] = []
  const step = (name: string, error?: Error) => async () => {
    calls.push(name)
    if (error !== undefined) throw error
  }
  const service = {
    status: async () => ({ mesh: 'mesh' }),
    submit: async () => ({ job: 'job-1', warnings: [] }),
    job: async () => ({ job: 'job-1', state: script.state ?? 'done' }),
    stop: step('stop'),
    markFetched: step('mark', script.markError)
  } as unknown as NodeService
  const task = { key: 'a', label: 'a', spec: { trainers: 1 } as JobSpec, collect: step('collect', script.collectError), onError() {} }
  const { signal } = new AbortController()
  const warn = (message: string) => calls.push(message)
  await JobRunner.use(t.testdir(), { service, warn }, signal, runner => runner.run([task], signal)).catch(error => calls.push(error.name))
  return calls
}

t.test('a job is marked as fetched once its outcome is stored and it has ended', async t => {
  t.same(await runJob(t, {}), ['collect', 'mark'])
  t.same(await runJob(t, { state: 'running' }), ['collect', 'stop', 'mark'])
})

t.test('a job whose outcome could not be read stays unfetched', async t => {
  t.same(await runJob(t, { collectError: new UnreachableError('gone') }), ['collect', 'UnreachableError'])
  t.same(await runJob(t, { collectError: new NotFoundError('no node offers the model') }), ['collect'])
})

t.test('a node that cannot mark the job does not fail the run', async t => {
  t.same(await runJob(t, { markError: new NotFoundError('no such job') }), ['collect', 'mark'])
  const warning = 'the mesh may keep job job-1 until you run mesh rm job-1: gone'
  t.same(await runJob(t, { markError: new UnreachableError('gone') }), ['collect', 'mark', warning])
})
