import { EventEmitter } from 'node:events'
import t from 'tap'
import { handleStdoutErrors } from '../../cli/stdout-errors.ts'
import { nodeLogger } from '../../cli/terminal/logger.ts'
import { Output, type OutputInit } from '../../cli/terminal/output.ts'
import { bytes, count, cut, percent, perSecond, plain, significant, table, time } from '../../common/text/index.ts'
import { createView, observe, progressLine } from '../../library/job-view.ts'
import type { JobEvent } from '../../node/service-types.ts'
import { goodRun } from './fake-node.ts'
import { Page } from './world.ts'

t.test('numbers are formatted for people', async t => {
  t.same([0, 999, 1000, 26_214_400, 9.99e11].map(bytes), ['0 B', '999 B', '1.0 kB', '26.2 MB', '999 GB'])
  t.same([-1, 12_400, 200_000, 7_500_000, 200_000_000].map(time), ['0 s', '12 s', '3 min 20 s', '2 h 05 min', '2 d 7 h'])
  t.same([0, 999.6, 1_234_567].map(count), ['0', '1,000', '1,234,567'])
  t.same([0, 0.304, 2.5, 1234.5].map(perSecond), ['0', '0.30', '2.5', '1,235'])
  t.same([0, 0.25, 123.456, 1e-5, 1e6, Number.NaN].map(significant), ['0.000', '0.2500', '123.5', '1.00e-5', '1.00e+6', 'NaN'])
  t.equal(percent(0.97314), '97.31 %')
  t.equal(cut('abcdef', 4), 'abc…')
  t.same(table(['A', 'LONG', ''], [['xxx', '1', 'end']]), ['A    LONG', 'xxx  1     end'])
  t.equal(plain('a\u001b[31mb\u001b[0m\nc\u0007'), 'ab c ', 'what a peer wrote does not drive the terminal')
})

t.test('colours follow NO_COLOR, FORCE_COLOR and the kind of terminal', async t => {
  const styled = (terminal: boolean, env: NodeJS.ProcessEnv, json = false) => {
    const stdout = new Page({ isTTY: terminal })
    return output({ stdout, env, json }).style('red', 'x') !== 'x'
  }
  t.equal(styled(true, {}), true)
  t.equal(styled(true, { NO_COLOR: '1' }), false)
  t.equal(styled(true, { NO_COLOR: '0' }), false, 'any value but the empty one')
  t.equal(styled(true, { NO_COLOR: '' }), true)
  t.equal(styled(true, { TERM: 'dumb' }), false)
  t.equal(styled(false, {}), false)
  t.equal(styled(false, { FORCE_COLOR: '1' }), true)
  t.equal(styled(true, {}, true), false, 'JSON has none')
})

t.test('the live line is shown on terminals, but not in build logs', async t => {
  const live = (isTTY: boolean, env: NodeJS.ProcessEnv, json = false) => output({ stdout: new Page({ isTTY }), env, json }).live
  t.equal(live(true, {}), true)
  t.equal(live(true, { CI: 'true' }), false)
  t.equal(live(true, { CI: 'false' }), true)
  t.equal(live(true, { TERM: 'dumb' }), false)
  t.equal(live(false, {}), false)
  t.equal(live(true, {}, true), false)
})

t.test('the live line is redrawn at most ten times a second, below what is printed, and fits the terminal', async t => {
  const stdout = new Page({ isTTY: true, columns: 10 })
  let now = 0
  const out = output({ stdout, now: () => now })
  out.setLive('step 1')
  now = 50
  out.setLive('step 2')
  t.equal(stdout.text, '\r\u001b[2Kstep 1')
  stdout.text = ''
  out.line('hello')
  t.equal(stdout.text, '\r\u001b[2Khello\n\r\u001b[2Kstep 2', 'a printed line goes above, and the newest state is drawn again')
  stdout.text = ''
  now = 200
  out.setLive('step 3 is long')
  t.equal(stdout.text, '\r\u001b[2Kstep 3 i…')
  stdout.text = ''
  out.endLive()
  out.endLive()
  t.equal(stdout.text, '\r\u001b[2Kstep 3 i…\n', 'it is left standing, once')
})

t.test('errors are one line, or one record', async t => {
  const stderr = new Page()
  output({ stderr }).error(new Error('first\nsecond'))
  t.equal(stderr.text, 'error: first second\n')
  const json = new Page()
  const out = output({ stderr: json, json: true })
  out.error(new Error('first'))
  out.warn('careful')
  t.same(json.records, [
    { type: 'error', name: 'GradmeshError', message: 'first', retryable: false },
    { type: 'warning', message: 'careful' }
  ])
  const debug = new Page()
  output({ stderr: debug, env: { GRADMESH_DEBUG: '1' } }).error(new Error('first'))
  t.match(debug.text, /error: first\nError: first\n +at /)
})

t.test("a node's log goes to stderr from its level upwards", async t => {
  const stderr = new Page()
  const log = nodeLogger(output({ stderr }), 'info').child('mesh').child('gate')
  log.debug('unseen')
  log.info('admitted', { peer: 'P', n: 2 })
  log.warn('odd')
  t.same(stderr.lines, ['mesh:gate admitted peer=P n=2', 'mesh:gate warn: odd'])
  const json = new Page()
  nodeLogger(output({ stderr: json, json: true }), 'warn').error('bad', { code: 7 })
  t.same(json.records, [{ type: 'log', level: 'error', component: '', message: 'bad', code: 7 }])
})

t.test("a job's events become lines, with progress every two seconds of the job's own time", async t => {
  const view = createView({ job: 'job-1', epochs: 1, epochSize: 1000 })
  const lines = goodRun().flatMap(event => observe(view, event))
  t.same(
    lines.map(line => `${line.live ? '!' : ' '} ${line.text}`).filter(text => !text.startsWith('! starting')),
    [
      '! started 2 trainers on alpha',
      '  epoch 1/1  step 1  loss 2.000  1,000 samples/s  1 s left  2 trainers  25 % in exchange',
      '  epoch 1/1  step 3  loss 0.8333  2,000 samples/s  0 s left  2 trainers  25 % in exchange',
      '  the job has saved a checkpoint at step 4',
      '! epoch 1: 1,000 samples committed',
      '! epoch 1, step 4: test accuracy 98.12 %, test loss 0.07000',
      '! done'
    ]
  )
  t.match(view, { state: 'done', accuracy: 0.9812, step: 4, epoch: 0, size: 2 })
  const diverged = goodRun().flatMap(event => (event.type === 'evaluation' ? observe(view, { ...event, loss: Number.NaN }) : []))
  t.match(diverged[0]?.text, /test loss NaN; the run has diverged, train with a lower --lr$/)
})

t.test('the progress line of a float16 job shows the smallest loss scale and the skipped steps', async t => {
  const view = createView({ job: 'job-1', epochs: 1, epochSize: 1000 })
  const metrics = goodRun().flatMap(event => (event.type === 'metrics' ? [event] : []))
  for (const [i, event] of metrics.slice(0, 2).entries()) observe(view, { ...event, lossScale: 1024 / 2 ** i, skippedSteps: 6 + i })
  t.match(progressLine(view), /loss scale 512 {2}7 skipped$/)
})

t.test('the progress line of a balanced job shows the shares by rank, or their range if there are many', async t => {
  const view = createView({ job: 'job-1', epochs: 1, epochSize: 1000 })
  const [event] = goodRun().filter(event => event.type === 'metrics')
  const report = (rank: number) => observe(view, { ...event, trainer: `t${rank}`, rank, share: 30 - rank })
  for (const rank of [1, 0]) report(rank)
  t.match(progressLine(view), /shares 30\/29$/)
  for (let rank = 2; rank < 9; rank++) report(rank)
  t.match(progressLine(view), /shares 22 to 30$/)
})

t.test('the progress line says why a job is not progressing', async t => {
  const job = 'job-1'
  const view = createView({ job, epochs: 2, epochSize: 0, state: 'waiting' })
  const take = (event: JobEvent) => observe(view, event).map(line => line.text)
  t.equal(progressLine(view), 'waiting')
  take({ type: 'state', job, state: 'waiting', message: '1 of 2 trainers is missing' })
  t.equal(progressLine(view), 'waiting: 1 of 2 trainers is missing')
  // This is how a coordinator reports a pause and its end; see test/faults/short/split.test.ts.
  const message = '2 of 2 voters must agree and B did not answer; start the missing node again, or use --on-split continue'
  t.same(take({ type: 'paused', job, missing: ['B'], message }), [`paused: ${message}`])
  t.same(take({ type: 'state', job, state: 'paused', message }), [], 'once')
  t.equal(progressLine(view), `paused: ${message}`)
  t.same(take({ type: 'resumed', job }), ['resumed'])
  t.same(take({ type: 'state', job, state: 'running' }), [])
  t.equal(view.state, 'running')
  t.same(take({ type: 'log', level: 'debug', message: 'chatter', node: 'n' }), [])
  t.same(take({ type: 'log', level: 'info', message: 'printed', node: 'n' }), ['n: printed'])
  t.same(take({ type: 'log', level: 'warn', message: 'slow disk', node: 'n' }), ['warning: n: slow disk'])
  t.same(take({ type: 'epoch', job, epoch: 0, committed: 60_000, duplicated: 64 }), [
    'epoch 1: 60,000 samples committed, 64 of them trained twice'
  ])
})

t.test('the whole progress line of a long job fits an 80-column terminal', async t => {
  const view = createView({ job: 'job-1', epochs: 10, epochSize: 60_000 })
  for (const event of goodRun()) {
    if (event.type === 'state') continue
    observe(view, event.type === 'metrics' ? { ...event, epoch: 9, step: 31_250, samplesPerSecond: 12_345, samples: 300_000 } : event)
  }
  const line = progressLine(view, 79)
  t.match(line, /^ep 10\/10 step 31250 loss \S+ acc 98\.1% [\d,]+\/s .* left 2 tr \d+% exch$/)
  t.ok(line.length <= 79, line)
  t.match(progressLine(view), /trainers {2}\d+ % in exchange$/)
})

t.test('a trainer that is not in the new generation is forgotten', async t => {
  const view = createView({ job: 'job-1', epochs: 1, epochSize: 1000 })
  for (const event of goodRun().slice(0, 6)) observe(view, event)
  t.equal(view.trainers.size, 2)
  observe(view, { type: 'generation', job: 'job-1', generation: 2, members: ['t1'], reason: 't0 died' })
  t.same([...view.trainers.keys()], ['t1'])
  t.match(progressLine(view), /1 trainer /)
})

function output(init: Partial<OutputInit>): Output {
  return new Output({ stdout: new Page(), stderr: new Page(), env: {}, json: false, now: () => 0, ...init })
}

t.test('a closed pipe ends the command, but a full disk does not', async t => {
  const start = () => {
    const stderr = new Page()
    const host = Object.assign(new EventEmitter(), {
      stdout: new EventEmitter(),
      stderr,
      exitCode: 0,
      exit: () => host.emit('exit')
    })
    handleStdoutErrors(host as unknown as NodeJS.Process)
    let wishes = 0
    host.on('SIGHUP', () => wishes++)
    const fail = (code: string) => host.stdout.emit('error', Object.assign(new Error(code), { code }))
    return { host, stderr, fail, wishes: () => wishes }
  }
  const full = start()
  for (const _ of [1, 2]) full.fail('ENOSPC')
  t.equal(full.wishes(), 0)
  t.match(full.stderr.lines, [/^error: the output cannot be written, but the command continues: ENOSPC$/])
  full.host.emit('exit')
  t.equal(full.host.exitCode, 1)
  full.host.exitCode = 130
  full.host.emit('exit')
  t.equal(full.host.exitCode, 130)

  const unread = start()
  unread.fail('EPIPE')
  t.equal(unread.wishes(), 1)
  t.equal(unread.stderr.text, '')
  unread.host.exitCode = 130
  unread.host.emit('exit')
  t.equal(unread.host.exitCode, 0)
})
