import type { ChildProcess } from 'node:child_process'
import { EventEmitter } from 'node:events'
import { PassThrough } from 'node:stream'
import t from 'tap'
import { ProcessHost, type ProcessHostInit } from '../../actors/process/process-host.ts'
import { silentLogger, systemClock } from '../../common/index.ts'
import { recorder, until } from '../mesh/fixtures.ts'

t.test("a process's warnings are logged as warnings by its node, and other output at debug level", async t => {
  const stderr = new PassThrough()
  const child = Object.assign(new EventEmitter(), { stderr, kill() {} }) as unknown as ChildProcess
  const logger = recorder()
  logger.debug = message => logger.lines.push(`debug ${message}`)
  const port = { send() {}, listen() {} }
  const init = { start: () => ({ child, port }), actor: 'a', key: 'k', self: 'n', argument: () => null, clock: systemClock, logger }
  new ProcessHost(init as unknown as ProcessHostInit)
  const lines = ['warn no locked memory is left', 'error out of memory', 'info exchanges by rdma', 'warning: deprecated', 'plain']
  stderr.write(`${lines.join('\n')}\n`)
  await until(() => logger.lines.length === lines.length, 'all lines are logged')
  t.same(logger.lines.splice(0), [...lines.slice(0, 3), 'debug warning: deprecated', 'debug plain'])

  // ONNX Runtime 1.30 prints these lines in colour.
  const said = (mark: string, where: string, what: string) =>
    `\x1b[0;93m2026-01-31 10:00:00.1 [${mark}:onnxruntime:, ${where}] ${what}\x1b[m\n`
  const copies = '8 Memcpy nodes are added to the graph main for CUDAExecutionProvider.'
  stderr.write(said('W', 'transformer_memcpy.cc:74 ApplyImpl', copies))
  stderr.write(said('E', 'cuda_call.cc:118 CudaCall', 'CUDA failure 2: out of memory'))
  stderr.write(said('W', 'device_discovery.cc:164 DiscoverDevicesForPlatform', 'GPU device discovery failed'))
  await until(() => logger.lines.length === 3, 'all lines are logged')
  t.same(logger.lines.slice(0, 2), [`warn ${copies}`, 'error CUDA failure 2: out of memory'])
  t.match(logger.lines[2], /^debug /)
})

t.test('a failed restart of a process is retried later, and waiting callers receive the reason', async () => {
  const children: EventEmitter[] = []
  let full = false
  const start = () => {
    if (full) throw new Error('no space left on device')
    const child = Object.assign(new EventEmitter(), { kill() {} })
    children.push(child)
    return { child, port: { send() {}, listen() {} } }
  }
  const restart = { backoff: 1 }
  const init = { start, restart, actor: 'a', key: 'k', self: 'n', argument: () => null, clock: systemClock, logger: silentLogger }
  const host = new ProcessHost(init as unknown as ProcessHostInit)
  full = true
  children[0]!.emit('close', 1, null)
  await t.rejects(host.call('add', 1, 'n'), { name: 'CrashedError', message: /cannot be started: no space left/ })
  full = false
  await until(() => children.length === 2, 'another start')
})

t.test('the reason for the end of a process is never an ordinary log line', async t => {
  const reasonOf = async (output: string, code: number | null, signal: string | null) => {
    const child = Object.assign(new EventEmitter(), { stderr: new EventEmitter(), kill() {} })
    const exited = Promise.withResolvers<string>()
    const start = () => ({ child, port: { send() {}, listen() {} } })
    const init = { start, actor: 'a', key: 'k', argument: () => null, clock: systemClock, logger: silentLogger, onExit: exited.resolve }
    const host = new ProcessHost(init as unknown as ProcessHostInit)
    child.stderr.emit('data', `${output}\ninfo exchanges by shm\nwarn a transfer had an error\n`)
    child.emit('close', code, signal)
    await host.stop()
    return (await exited.promise).replace('the process of a/k ended ', '')
  }
  t.match(await reasonOf('error an old one', null, 'SIGKILL'), /^\(SIGKILL\): it was killed from outside/)
  t.equal(await reasonOf('error an old one', null, 'SIGSEGV'), '(SIGSEGV)')
  t.equal(await reasonOf('FATAL ERROR: heap out of memory', null, 'SIGABRT'), '(SIGABRT): FATAL ERROR: heap out of memory')
  t.equal(await reasonOf('TypeError: no\n    at onError (a.ts:1:1)\nNode.js v26', 1, null), '(exit code 1): TypeError: no')
  t.equal(await reasonOf('', 1, null), '(exit code 1)')
})
