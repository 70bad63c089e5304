import { spawnSync } from 'node:child_process'
import { chmodSync, chownSync, existsSync, mkdirSync, mkdtempSync, readdirSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { PassThrough } from 'node:stream'
import { encode } from 'cborg'
import t, { type Test } from 'tap'
import { Sandboxes } from '../../actors/deploy/sandboxes.ts'
import { CALL_LIMITS } from '../../actors/process/index.ts'
import { checkCall, checkEffect, checkReply } from '../../actors/sandbox/checks.ts'
import { framedPort } from '../../actors/sandbox/frames.ts'
import { Offers } from '../../actors/sandbox/iterables.ts'
import { StateSize } from '../../actors/sandbox/state-size.ts'
import { MAX_STATE } from '../../actors/state/index.ts'
import { MAX_VALUE } from '../../actors/values.ts'
import { MalformedError, OverloadedError, silentLogger, systemClock, TooLargeError } from '../../common/index.ts'
import { type Message, Peer } from '../../system/ipc/index.ts'
import { Meshes, until } from './meshes.ts'

const NOBODY = 65_534
const MIB = 1024 * 1024

/** Root can list every folder, so such a test runs as another user. */
function asOrdinaryUser(t: Test, folder: string): void {
  if (process.geteuid?.() !== 0) return
  chownSync(folder, NOBODY, NOBODY)
  process.seteuid?.(NOBODY)
  t.teardown(() => process.seteuid?.(0))
}

t.test('a folder is removed even if a deployed actor has made it unreadable', async t => {
  const meshes = await Meshes.of(t, ['a'])
  const folder = mkdtempSync(join(tmpdir(), 'gradmesh-scratch-'))
  t.teardown(() => rmSync(folder, { recursive: true, force: true }))
  asOrdinaryUser(t, folder)
  const scratch = join(folder, 'scratch')
  const leave = () => {
    const cache = join(scratch, '1', 'cache')
    mkdirSync(cache, { recursive: true })
    writeFileSync(join(cache, 'file'), '')
    // This is the mode 755 where 0o755 was meant, so the owner cannot list the folder.
    chmodSync(cache, 755)
  }
  leave()
  const sandboxes = new Sandboxes({
    self: 'a',
    folder,
    clock: systemClock,
    logger: silentLogger,
    records: meshes.node('a').mesh.records,
    open: () => Promise.reject(new Error('no bundle')),
    checkCall: () => {},
    onLine: () => {}
  })
  await until('the next life of the node to remove it', () => readdirSync(scratch).length === 0)
  leave()
  await sandboxes.close()
  t.notOk(existsSync(scratch), 'by this one')
})

t.test("messages from an actor's process are subject to the actor's size limits", async t => {
  const effect = (e: object) => () => checkEffect({ id: 1, effect: e })
  const emit = (size: number) => effect({ type: 'emit', event: 'said', value: new Uint8Array(size) })
  const timer = (size: number) =>
    effect({ type: 'timers', changes: [{ name: 'soon', timer: { due: 1, method: 'add', argument: new Uint8Array(size) } }] })
  const call = (size: number) => () =>
    checkCall({ id: 1, to: { actor: 'a', key: 'x' }, method: 'add', argument: new Uint8Array(size), deadline: 1, turnDeadline: 1 })
  for (const [say, limit] of [
    [emit, 256 * 1024],
    [timer, 16 * 1024],
    [call, MAX_VALUE]
  ] as const) {
    t.doesNotThrow(say(limit))
    t.throws(say(limit + 1), MalformedError)
  }
  const { error } = checkReply({ error: { name: 'ActorError', message: 'x'.repeat(1e6), retryable: false } })
  t.equal(error?.message.length, 2000)
})

t.test('a state that a process reports incrementally cannot grow beyond the size limit', async t => {
  const state = new StateSize()
  const part = new Uint8Array(MAX_STATE / 4)
  state.change({ set: ['sa', 'sb', 'sc'].map(name => [name, part]), del: [] })
  const one = { set: [['sd', part]] as [string, Uint8Array][], del: [] }
  t.throws(() => state.change(one), TooLargeError)
  t.throws(() => state.change({ ...one, del: ['sx'] }), TooLargeError, 'nor by taking away what is not there')
  state.change({ ...one, del: ['sa'] })
  state.change({ set: [['sb', part]], del: [] })
  t.throws(() => state.change({ set: [['sa', part]], del: [] }), TooLargeError, 'a deleted field counts again when it is set')
  t.throws(() => state.change({ set: [['tsoon', new Uint8Array(1)]], del: [] }), MalformedError, 'timers are written by the node')
})

t.test('the writes and signals that Node.js still allows a confined process are disabled', async t => {
  const report = join(t.testdir(), 'report')
  const url = new URL('../../actors/sandbox/harden.ts', import.meta.url)
  const script = `
    import { harden } from ${JSON.stringify(url.href)}
    harden()
    try { process.report.writeReport(${JSON.stringify(report)}) } catch {}
    const denied = action => { try { action() } catch (error) { return error.code === 'ERR_ACCESS_DENIED' } }
    const taken = [() => process.report(), () => process.kill(process.pid, 0), () => process.setuid(0), () => process._debugProcess(1)]
    console.log(taken.map(denied).join())`
  const { stdout } = spawnSync(process.execPath, ['--input-type=module', '--eval', script], { encoding: 'utf8' })
  t.equal(stdout, 'true,true,true,true\n')
  t.notOk(existsSync(report))
})

t.test("a process's outgoing requests use a bounded amount of its node's memory", async t => {
  const failed: string[] = []
  const send = (message: Message) => message.type === 'failed' && failed.push(`${message.id} ${message.error.name}`)
  const answers: (() => void)[] = []
  const { promise: listening, resolve: listen } = Promise.withResolvers<(message: Message) => void>()
  new Peer({ send, listen }, { calls: { wait: () => new Promise<void>(resolve => answers.push(resolve)) } }, CALL_LIMITS)
  const receive = await listening
  const call = (id: number, size: number) => receive({ type: 'call', id, method: 'wait', argument: null, size })
  call(1, 40 * MIB)
  call(1, 1)
  call(2, 40 * MIB)
  t.same(failed, ['1 MalformedError', '2 OverloadedError'])
  answers[0]!()
  await until('the answer', () => {
    failed.length = 0
    call(3, 40 * MIB)
    return failed.length === 0
  })

  const pipe = new PassThrough()
  const sizes: unknown[] = []
  framedPort(pipe, () => {}).listen(message => sizes.push('size' in message && message.size))
  const said = encode({ type: 'call', size: 1, more: new Uint8Array(1000) })
  pipe.end(Buffer.concat([Buffer.from([0, 0, said.length >> 8, said.length & 255]), said]))
  await new Promise(setImmediate)
  t.same(sizes, [said.length], 'the whole message counts, whatever it says')

  const offers = new Offers()
  const stream = async function* () {}
  const first = offers.add(stream(), 1, 40 * MIB)
  t.throws(() => offers.add(stream(), 1, 40 * MIB), OverloadedError)
  await offers.end(first)
  t.doesNotThrow(() => offers.add(stream(), 1, 40 * MIB))
})
