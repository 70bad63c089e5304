// starts processes
import t, { type Test } from 'tap'
import { CrashedError, TooLargeError } from '../../../common/index.ts'
import { ChildThread, ForkedProcess, Peer } from '../../../system/ipc/index.ts'
import { until } from '../../mesh/fixtures.ts'
import type { Child, Parent } from './child.ts'
import { portPair } from './ports.ts'

const module = new URL('./child.ts', import.meta.url)

function optionsFor(heard: string[] = []) {
  return { name: 'the child', handlers: { calls: { offset: () => 10 }, notices: { heard: (what: string) => void heard.push(what) } } }
}

function startThread(t: Test): ChildThread<Child, Parent> {
  const thread = new ChildThread<Child, Parent>(module, optionsFor())
  t.teardown(() => thread.stop())
  return thread
}

const kinds = [
  { kind: 'thread', Kind: ChildThread, ending: 'the child exited with code 3' },
  { kind: 'process', Kind: ForkedProcess, ending: 'the child ended (exit code 3)' }
]
for (const { kind, Kind, ending } of kinds) {
  t.test(`a ${kind} answers calls until it ends, and they then fail with the cause`, async t => {
    const heard: string[] = []
    const child = new Kind<Child, Parent>(module, optionsFor(heard))
    t.teardown(() => child.stop())
    t.equal(await child.call('add', Float32Array.of(1, 2)), 13, 'it can call its parent while it answers')
    t.same(heard.splice(0), ['2 values'], 'a notice arrives before the reply')
    t.ok((await child.call('refuse', undefined).catch(error => error)) instanceof TooLargeError, 'an error keeps its class')
    await t.rejects(child.call('unserializable', undefined), /could not be cloned/)
    await t.rejects(child.call('kept', Symbol()), /could not be cloned|"message" argument/)

    const controller = new AbortController()
    const aborted = child.call('waitForAbort', undefined, { signal: controller.signal, subject: 'waiting' })
    controller.abort()
    await t.rejects(aborted, { name: 'AbortedError', message: 'waiting was aborted' })
    await t.rejects(child.call('waitForAbort', undefined, { timeoutMs: 1 }), { name: 'DeadlineError' })
    await until(() => heard.length === 2, 'the child to see both aborts')
    t.equal(child.pending, 0)

    const calls = [child.call('waitForAbort', undefined), child.call('exit', 3)]
    await Promise.all(calls.map(call => t.rejects(call, new CrashedError(ending))))
    await t.rejects(child.call('kept', undefined), new CrashedError(ending))
  })
}

t.test('buffers move to and from a thread without a copy', async t => {
  const thread = startThread(t)
  const values = Float32Array.of(1, 2)
  t.equal(await thread.call('add', values, { transfer: [values.buffer] }), 13)
  t.equal(values.length, 0)
  t.same([...(await thread.call('give', undefined))], [1, 2, 3])
  t.equal(await thread.call('kept', undefined), 0)
})

t.test("a thread's uncaught error, or the reason for which it was stopped, is the error of its calls", async t => {
  const crashing = startThread(t)
  await t.rejects(crashing.call('crash', undefined), new CrashedError('the child failed: a bug'))
  t.match(await crashing.ended, { message: 'the child failed: a bug' })
  const stopped = startThread(t)
  const reason = new CrashedError('it is closed')
  await Promise.all([t.rejects(stopped.call('waitForAbort', undefined), reason), stopped.stop(reason)])
})

t.test('a process ends when its parent has gone', async t => {
  const child = new ForkedProcess<Child, Parent>(module, optionsFor())
  t.teardown(() => child.stop())
  await child.call('kept', undefined)
  child.process.disconnect()
  await until(() => child.process.signalCode !== null, 'the process to end')
  t.equal(child.process.signalCode, 'SIGKILL')
})

t.test('only declared calls are answered, and a notice cannot start one', async t => {
  const [near, far] = portPair()
  let started = 0
  new Peer(far, { calls: { start: () => ++started } })
  const peer = new Peer<{ calls: Record<string, () => unknown>; notices: { start(): void } }>(near)
  peer.notify('start', undefined)
  await t.rejects(peer.call('constructor', undefined), { name: 'MalformedError', message: 'there is no call named constructor' })
  t.equal(await peer.call('start', undefined), 1)
})
