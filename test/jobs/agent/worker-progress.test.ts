// starts processes
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { silentLogger } from '../../../common/index.ts'
import { JobCompletion } from '../../../jobs/agent/completion.ts'
import { LocalWorkers } from '../../../jobs/agent/local-workers.ts'
import { unfinishedBytes } from '../../../jobs/agent/worker-progress.ts'
import { jobOf, localJob, memberOn } from '../../training/job/jobs.ts'

const skip = process.platform !== 'linux' && 'it needs /proc'

/** Starts a process that runs `work` when it is asked, and then answers. */
async function startWorker(t: Test, work: string) {
  const code = `import { writeAtomically } from '${new URL('../../../system/disk/index.ts', import.meta.url)}'
    import { setTimeout } from 'node:timers/promises'
    process.on('message', async path => { ${work}; process.send('done') })
    process.send('ready')`
  const child = spawn(process.execPath, ['--input-type=module', '-e', code], { stdio: ['ignore', 'ignore', 'inherit', 'ipc'] })
  t.teardown(() => child.kill('SIGKILL'))
  await once(child, 'message')
  const ask = async (path = '') => child.send(path) && (await once(child, 'message'))[0]
  return { pid: child.pid, ask }
}

t.test('a freeze waits for a worker that computes, and kills one that is deadlocked', { skip }, async t => {
  const job = localJob(jobOf(), t.testdir())
  const crashed: string[] = []
  const works = {
    busy: 'for (const until = Date.now() + 2500; Date.now() < until; );',
    deadlocked: 'Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0)'
  }
  for (const [slot, work] of Object.entries(works)) {
    const { pid, ask } = await startWorker(t, work)
    const call = async (method: string) => (method === 'freeze' ? await ask() : { trainer: slot })
    job.workers.set(slot, { slot, host: { ready: true, pid, call, crash: () => crashed.push(slot) } } as never)
  }
  t.same(await new LocalWorkers({ mesh: { peer: 'a' } } as never).freeze(job, 2), { trainers: [{ trainer: 'busy' }] })
  t.same(crashed, ['deadlocked'])
})

t.test('a stop waits beyond its limit while the checkpoint grows, but not once it has stalled', { skip }, async t => {
  const folder = t.testdir()
  const stop = async (pieces: number, pauseMs: number, measure = unfinishedBytes) => {
    const slowDisk = `async function* () { for (let i = 0; i < ${pieces}; i++) { yield 'x'; await setTimeout(${pauseMs}) } }`
    const { pid, ask } = await startWorker(t, `await writeAtomically(path, (${slowDisk})(), { flush: 'nothing' })`)
    const call = (method: string) => (method === 'checkpoint' ? ask(join(folder, `${pid}`)) : measure(pid))
    const completion = new JobCompletion({ runtime: { at: () => ({ call }) }, logger: silentLogger } as never)
    return await completion.checkpoint(localJob(jobOf(), folder), [memberOn('a')], { timeoutMs: 1000 }).catch(error => error.name)
  }
  const onOlderNode = () => Promise.reject(new Error('no such call'))
  t.same(await Promise.all([stop(100, 25), stop(1, 1e6), stop(1e6, 25, onOlderNode)]), ['done', 'DeadlineError', 'DeadlineError'])
})
