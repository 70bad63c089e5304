// runs long
import t, { type Test } from 'tap'
import { actor } from '../../actors/index.ts'
import { testMesh } from '../../actors/testing/index.ts'
import { OverloadedError } from '../../common/index.ts'
import { until } from './meshes.ts'

const DAY = 86_400_000

function setUp(t: Test, run: (argument: any, signal: AbortSignal) => unknown) {
  const Work: any = actor('work', {
    private: ['hidden'],
    calls: {
      run: ({ signal }, argument) => run(argument, signal),
      later: ({ tasks, key }, argument) => tasks.start<any, any>(Work, key, 'run', argument, { id: 'own' }),
      hidden: () => 1
    }
  })
  const mesh = testMesh([Work])
  t.teardown(() => mesh.close())
  const start = (options = {}, method = 'run') => mesh.tasks.start<any, any>(Work, 'a', method, null, options)
  /** Moves the clock until the task has finished. */
  const finish = async (id: string) => {
    await until('the task', () => mesh.advance(1000).then(async () => /done|failed/.test(await mesh.tasks.status(id))))
    return await mesh.tasks.result(id)
  }
  return { mesh, tasks: mesh.tasks, work: mesh.at<any, any>(Work, 'a'), start, finish }
}

t.test("a handler's task outlasts its turn, runs once for its id, and expires", async t => {
  const gate = Promise.withResolvers<void>()
  let executions = 0
  const { mesh, tasks, work } = setUp(t, argument => gate.promise.then(() => [argument, ++executions]))
  const argument = new Map([['when', new Date(5)]])
  const id = await work.call('later', argument)
  await t.rejects(tasks.result(id, { deadline: 30 }), { name: 'DeadlineError' })
  await mesh.advance(60_000)
  t.equal(await tasks.status(id), 'running')
  gate.resolve()
  t.equal(await work.call('later', argument), id)
  t.strictSame(await tasks.result(id), [argument, 1])
  await t.rejects(work.call('later', 2), { exitCode: 2, message: /a new id/ })
  await mesh.advance(6 * DAY)
  t.strictSame(await tasks.result(id), [argument, 1])
  await mesh.advance(2 * DAY)
  await t.rejects(tasks.result(id), { name: 'NotFoundError' })
})

t.test('an exception is kept with its fields after the retries, and a refusal uses none', async t => {
  let calls = 0
  const { start, finish } = setUp(t, () => {
    throw ++calls <= 3 ? new OverloadedError('full') : Object.assign(new RangeError('no'), { calls })
  })
  await t.rejects(finish(await start({ retries: 2 })), { name: 'ActorError', cause: { name: 'RangeError', calls: 6 } })
})

t.test('a task whose actor is killed is repeated only if it is idempotent', async t => {
  for (const idempotent of [true, false]) {
    let calls = 0
    const { mesh, start, finish } = setUp(t, () => (++calls === 1 ? new Promise(() => {}) : calls))
    const id = await start({ idempotent })
    await until('the call', () => calls === 1)
    await mesh.kill('work/a')
    t.equal(await finish(id).catch(error => error.name), idempotent ? 2 : 'OutcomeUnknownError')
  }
})

t.test('cancelling a task aborts its handler', async t => {
  const begun = Promise.withResolvers<AbortSignal>()
  const { tasks, start } = setUp(
    t,
    (_, signal) => begun.resolve(signal) ?? new Promise(end => signal.addEventListener('abort', () => end(1)))
  )
  const id = await start({ retries: 3 })
  const signal = await begun.promise
  await tasks.cancel(id)
  t.same([signal.aborted, await tasks.status(id)], [true, 'cancelled'])
  await t.rejects(tasks.result(id), { name: 'AbortedError' })
})

t.test('tasks that wait for their actor are listed as waiting, and their deadlines have not begun', async t => {
  const gate = Promise.withResolvers<void>()
  let executions = 0
  const { tasks, start } = setUp(t, () => (++executions === 1 ? gate.promise : executions))
  await start({ id: 'a' })
  await until('the first call', () => executions === 1)
  for (const id of 'bc') await start({ id, deadline: 50 })
  await t.rejects(tasks.status('unknown'), { name: 'NotFoundError' })
  await t.rejects(tasks.result('c', { deadline: 300 }), { message: /still waiting/ })
  const listed = (id: string, status: string) => ({ id, address: 'work/a', method: 'run', status })
  t.strictSame(await Array.fromAsync(tasks.list()), [listed('a', 'running'), listed('b', 'waiting'), listed('c', 'waiting')])
  gate.resolve()
  t.same([await tasks.result('b'), await tasks.result('c')], [2, 3])
})

t.test('a failed task is started again only on request, and with the new options', async t => {
  let calls = 0
  const { mesh, tasks, start, finish } = setUp(t, () => (++calls < 4 ? Promise.reject(new RangeError(`call ${calls}`)) : calls))
  const id = await start({ id: 'a' })
  await t.rejects(finish(id), /call 1/)
  await t.rejects(finish(await start({ id })), /call 1/)
  t.match(await Array.fromAsync(tasks.list()), [{ id, status: 'failed', error: { name: 'ActorError', message: /call 1/ } }])
  await tasks.retry(id)
  await t.rejects(finish(id), /call 2/)
  await tasks.retry(id, { retries: 1 })
  t.equal(await finish(id), 4)
  await t.rejects(tasks.retry(id), { exitCode: 2, message: /is done/ })
  await t.rejects(tasks.retry('unknown'), { name: 'NotFoundError' })
  await mesh.advance(8 * DAY)
  t.same(await Array.fromAsync(tasks.list()), [])
})

t.test('mistakes are refused', async t => {
  const { mesh, tasks, start } = setUp(t, () => new Uint8Array(4e6))
  for (const options of [{ id: '' }, { deadline: -1 }, { keep: 'long' }, { retries: 0.5 }]) await t.rejects(start(options), { exitCode: 2 })
  await t.rejects(start({}, '$erase'), { exitCode: 2 })
  await t.rejects(tasks.start<any, any>({ name: 'absent' }, 'a', 'run'), { name: 'NotFoundError' })
  await t.rejects(tasks.cancel('unknown'), { name: 'NotFoundError' })
  await t.rejects(tasks.result(await start({}, 'hidden')), { name: 'AdmissionError' })
  await t.rejects(tasks.result(await start()), { name: 'TooLargeError' })
  await mesh.close()
  await t.rejects(tasks.result('any'), { name: 'UnreachableError' })
})
