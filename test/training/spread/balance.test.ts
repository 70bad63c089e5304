// A simulated script follows the plans of `Balance` on devices with known costs.
import t from 'tap'
import { Balance } from '../../../training/spread/link/balance-core.ts'
import type { Report } from '../../../training/spread/link/messages.ts'
import { balancedShares } from '../../../training/spread/link/shares-core.ts'

interface Device {
  /** The seconds for all rows, and for the link. */
  batch: number
  link?: number
}

const ROWS = 64

/**
 * @param overhead - the seconds that a divided call costs beyond what its parts report
 * @param early - the seconds by which the first two calls are slower
 */
function simulate(own: number, trainers: Record<string, Device>, { calls = 60, overhead = 0, loading = 0, start = 0, early = 0 } = {}) {
  const balance = new Balance(false)
  const lines: string[] = []
  const times: number[] = []
  let plan: { isWanted: boolean; shares?: Record<string, number> | undefined } = { isWanted: false }
  let isReady = false
  const report = (message: Report): void => {
    for (const advice of balance.take(message)) {
      if (advice.type === 'say') lines.push(advice.text)
      else plan = advice
    }
  }
  for (const name of Object.keys(trainers)) balance.addTrainer(name, name)
  report({ type: 'site', site: 0, name: 'Net', trains: false, gpu: null })
  for (let call = 0; call < calls; call++) {
    for (const [trainer, { link = 0 }] of plan.isWanted && !isReady ? Object.entries(trainers) : [])
      report({ type: 'ready', site: 0, trainer, bytes: 1e8, seconds: link, trainedBytes: 1e8 })
    isReady ||= plan.isWanted
    const shares = Object.entries((plan.isWanted && plan.shares) || {})
    const parts = shares.map(([trainer, share]) => {
      const { batch, link = 0 } = trainers[trainer] ?? { batch: own }
      const rows = Math.max(Math.sign(share), Math.round(ROWS * share))
      return { trainer, rows, seconds: (batch * rows) / ROWS, extraSeconds: link }
    })
    const isDivided = parts.length > 1
    if (isDivided) report({ type: 'pass', site: 0, direction: 'forward', parts })
    const whole = own + (call < 2 ? early : 0)
    times.push(loading + (isDivided ? overhead + Math.max(...parts.map(part => part.seconds + part.extraSeconds)) : whole))
    report({
      type: 'calls',
      site: 0,
      calls: 1,
      callsPerStep: 1,
      isDivided,
      isRefused: false,
      seconds: times.at(-1)!,
      forwardSeconds: isDivided ? null : own
    })
  }
  // The connections close before the last line is made.
  for (const name of Object.keys(trainers)) balance.removeTrainer(name)
  const total = times.reduce((a, b) => a + b)
  return { lines, last: times.at(-1)!, total, verdict: balance.verdict(total + start), division: balance.division(total + start) }
}

/** Tries every way to give three devices the rows. */
function bestTime(own: number, first: Device, second: Device): number {
  const timeOf = ({ batch, link = 0 }: Device, rows: number) => (rows === 0 ? 0 : link + (batch * rows) / ROWS)
  let best = own
  for (let a = 0; a < ROWS; a++)
    for (let b = 0; a + b < ROWS; b++)
      best = Math.min(best, Math.max(timeOf({ batch: own }, ROWS - a - b), timeOf(first, a), timeOf(second, b)))
  return best
}

t.test('the shares come within a row of the best ones', async t => {
  const cases: [number, Device, Device][] = [
    [1, { batch: 1 }, { batch: 1 }],
    [1, { batch: 0.25, link: 0.1 }, { batch: 3 }],
    [8, { batch: 0.1, link: 0.05 }, { batch: 0.2, link: 0.05 }]
  ]
  for (const [own, a, b] of cases) {
    const { last } = simulate(own, { a, b })
    t.ok(last <= bestTime(own, a, b) + Math.max(a.batch, b.batch) / ROWS, `${last} s for ${JSON.stringify([own, a, b])}`)
  }
})

t.test('the shares allow for the wait at the end of each pass', async t => {
  const own = { forward: { fixed: 0, perBatch: 0.4 }, backward: { fixed: 0, perBatch: 0.7 } }
  for (const [weights, gradients] of [
    [0.22, 0.03],
    [0.02, 0.2],
    [0.1, 0.1]
  ]) {
    const trainer = { forward: { fixed: weights, perBatch: 0.45 }, backward: { fixed: gradients, perBatch: 0.7 } }
    const timeOf = (share: number) =>
      Math.max(0.4 * (1 - share), weights + 0.45 * share) + Math.max(0.7 * (1 - share), gradients + 0.7 * share)
    const best = Math.min(...Array.from({ length: 1000 }, (_, i) => timeOf(i / 1000)))
    const { shares, seconds } = balancedShares(own, new Map([['a', trainer]]), 1 / ROWS)
    t.ok(timeOf(shares.get('a')!) <= best + 1e-9 && Math.abs(seconds - best) < 1e-3, `${seconds} s, and ${best} s at best`)
  }
})

/** Three trainers in a chain train beside the script. A pass on them takes 1 s for the link, or longer if they compute for longer. */
function simulateChain(slowCalls: number) {
  const balance = new Balance(false)
  let shares: Record<string, number> = {}
  const report = (message: Report): void => {
    for (const advice of balance.take(message)) if (advice.type === 'plan') shares = advice.shares ?? {}
  }
  const ready = (trainer: string) => report({ type: 'ready', site: 0, trainer, bytes: 1e8, seconds: 0.8, trainedBytes: 1e8 })
  const calls = { type: 'calls', site: 0, calls: 1, callsPerStep: 1, isRefused: false } as const
  for (const name of 'abc') balance.addTrainer(name, name)
  report({ type: 'site', site: 0, name: 'Net', trains: true, gpu: null })
  for (let call = 0; call < 3; call++) report({ ...calls, isDivided: false, seconds: 4.5, forwardSeconds: 1.5 })
  ready('a')
  let seconds = 0
  for (let call = 0; call < 40; call++) {
    const rows = Object.entries(shares).map(([trainer, share]) => ({ trainer, rows: Math.round(120 * share) }))
    if (rows.length === 0) return { seconds: 4.5, devices: 1 }
    seconds = 0
    for (const direction of ['forward', 'backward'] as const) {
      const timeOf = (count: number) => ((direction === 'forward' ? 1.5 : 3) * count) / 120
      const link = call < slowCalls && direction === 'forward' ? 3 : 1
      const extra = Math.max(0, link - Math.max(...rows.slice(1).map(part => timeOf(part.rows))))
      const parts = rows.map(part => ({ ...part, seconds: timeOf(part.rows), extraSeconds: part.trainer === '' ? 0 : extra }))
      seconds += Math.max(...parts.map(part => part.seconds + part.extraSeconds))
      report({ type: 'pass', site: 0, direction, parts })
    }
    report({ ...calls, isDivided: true, seconds, forwardSeconds: null })
    if (call === 0) for (const name of 'bc') ready(name)
  }
  return { seconds, devices: Object.keys(shares).length }
}

t.test('where the link is the limit, the trainers keep the rows that they can compute meanwhile', async t => {
  for (const slowCalls of [0, 2]) {
    const { seconds, devices } = simulateChain(slowCalls)
    t.ok(seconds <= 2 + 3 / 120 && devices === 4, `${seconds} s on ${devices} devices, after ${slowCalls} calls that joins have delayed`)
  }
})

t.test('a script that needs longer for one row than a trainer for all gets none', async t => {
  const { lines, last } = simulate(64, { gpu: { batch: 0.25, link: 0.25 } })
  t.match(lines.at(-1), /divided: 0 of 64 rows here, 64 on gpu/)
  t.equal(last, 0.5)
})

t.test('a trainer on a slow link is left out, with the reason', async t => {
  const { lines, last } = simulate(1, { near: { batch: 1 }, far: { batch: 1, link: 2 } })
  t.match(lines.join('\n'), /^far is left out of Net: its exchange takes 2 s/m)
  t.equal(last, 0.5)
})

t.test('calls that cannot pay cost little', async t => {
  t.match(simulate(0.001, { a: { batch: 0.001 } }), { lines: [], verdict: /each takes less than 4 ms/ })
  t.match(simulate(1, { a: { batch: 1, link: 7 } }), { total: 60, lines: [/stays whole: it takes 1 s here, and the exchange .* 7 s/] })
  const hidden = simulate(1, { a: { batch: 1 } }, { calls: 1000, overhead: 1 })
  t.match(hidden.lines.at(-1), /stays whole: .* 1\.5 s divided, and 1 s alone/)
  t.ok(hidden.total < 1000 / 0.95, `${hidden.total} s`)
})

t.test('the first calls do not decide a close case', async t => {
  const slower = simulate(1, { a: { batch: 1 } }, { overhead: 0.8, early: 2, calls: 300 })
  t.match(slower, { last: 1, lines: { 1: /stays whole: .* 1\.3 s divided, and 1 s alone/ } })
  const faster = simulate(1, { a: { batch: 1 } }, { overhead: 0.25, early: -0.5 })
  t.match(faster, { last: 0.75, lines: { length: 1 }, verdict: /750 ms instead of 1 s/ })
  t.ok(simulate(1, { a: { batch: 1 } }, { overhead: 0.1, calls: 1000 }).total < 1.01 * 600, 'the second look costs little')
})

t.test('with --trainers, no call has run alone, so the verdict claims no gain', async t => {
  const balance = new Balance(true)
  balance.addTrainer('a', 'a')
  balance.take({ type: 'site', site: 0, name: 'Net', trains: false, gpu: null })
  for (let call = 0; call < 5; call++) {
    const parts = ['', 'a'].map(trainer => ({ trainer, rows: 4, seconds: 0.03, extraSeconds: 0 }))
    balance.take({ type: 'pass', site: 0, direction: 'forward', parts })
    balance.take({
      type: 'calls',
      site: 0,
      calls: 1,
      callsPerStep: 1,
      isDivided: true,
      isRefused: false,
      seconds: 0.04,
      forwardSeconds: null
    })
  }
  t.match(balance.verdict(1), /^divided 5 of 5 calls, with 86 % of a step's work; .*; a step took 40 ms$/)
})

t.test('the verdict counts a divided loss, and all calls of a step', async t => {
  const balance = new Balance(true)
  balance.addTrainer('a', 'a')
  balance.take({ type: 'site', site: 0, name: 'Net', trains: true, gpu: null })
  for (let call = 1; call <= 8; call++) {
    const parts = ['', 'a'].map(trainer => ({ trainer, rows: 4, seconds: 0.01, extraSeconds: 0 }))
    balance.take({ type: 'pass', site: 0, direction: 'forward', parts })
    const times = { seconds: 0.05, forwardSeconds: null, rowSeconds: 0.03 * call }
    balance.take({ type: 'calls', site: 0, calls: 1, callsPerStep: 2, isDivided: true, isRefused: false, ...times })
  }
  // Two devices each work for 40 ms of a call's 50.
  t.match(balance.verdict(1), /^divided 8 of 8 calls, with 89 % of a step's work; .*; a step took 100 ms$/)
})

t.test("a job's status names the devices that have computed rows, and has the gain of the whole run", async t => {
  const { division, total } = simulate(1, { a: { batch: 1 }, far: { batch: 1, link: 50 } })
  t.same(division.devices, ['a'])
  t.match(division, { calls: 60, share: 1 })
  t.ok(division.gain! <= 60 / total && division.gain! > 60 / total - 0.1, `${division.gain} for ${60 / total}`)
  t.strictSame(simulate(0.001, { a: { batch: 0.001 } }).division, { devices: [], calls: 60, dividedCalls: 0 })
})

t.test('the verdict claims no more than the gain of the whole run', async t => {
  for (const start of [0, 30, 300]) {
    const { verdict, total } = simulate(1, { a: { batch: 1 } }, { start })
    const [claimed, real] = [Number(/about (\S+) times/.exec(verdict)![1]), (start + 60) / (start + total)]
    t.match(verdict, /^divided 58 of 60 calls, with 100 % of a step's work; .* 500 ms instead of 1 s, /)
    t.ok(claimed <= real && claimed > real - 0.06, `${claimed} for ${real}`)
  }
})

t.test('the verdict names the one limit that matters', async t => {
  t.match(simulate(1, { a: { batch: 1 } }, { loading: 2 }).verdict, /with 33 % .* the limit is the work outside the model, .* with 80 % of/)
  t.match(simulate(1, { a: { batch: 1, link: 0.4 } }, { loading: 0.1 }).verdict, /the limit is the link/)
  const balance = new Balance(true)
  const calls = { type: 'calls', calls: 1, callsPerStep: 1, seconds: 1 } as const
  for (const [site, name] of ['Net in evaluation', 'Net.body in evaluation'].entries())
    balance.take({ type: 'site', site, name, trains: false, gpu: null })
  for (let call = 0; call < 5; call++) {
    const parts = ['', 'a'].map(trainer => ({ trainer, rows: 4, seconds: 0.2, extraSeconds: 0 }))
    balance.take({ type: 'pass', site: 1, direction: 'forward', parts })
    balance.take({ ...calls, site: 1, isDivided: true, isRefused: false, forwardSeconds: null })
    balance.take({ ...calls, site: 0, isDivided: false, isRefused: true, forwardSeconds: 0.9 })
  }
  t.match(balance.verdict(5), /the limit is the part of Net in evaluation that stays whole, with 70 % of a step/)
})

t.test('a script that trains in threads is told so', async t => {
  const balance = new Balance(false)
  t.match(balance.take({ type: 'threads' }), [{ text: /only the calls of the main thread/ }])
  t.equal(balance.verdict(5), 'no call was divided')
})

t.test('the link is charged once for the calls of a step', async t => {
  const isDivided = (callsPerStep: number): boolean => {
    const balance = new Balance(false)
    balance.addTrainer('a', 'a')
    balance.take({ type: 'site', site: 0, name: 'Net', trains: true, gpu: null })
    for (let call = 0; call < 20; call++)
      balance.take({
        type: 'calls',
        site: 0,
        calls: 1,
        callsPerStep,
        isDivided: false,
        isRefused: false,
        seconds: 0.3,
        forwardSeconds: 0.1
      })
    const advice = balance.take({ type: 'ready', site: 0, trainer: 'a', bytes: 1e8, seconds: 0.6, trainedBytes: 1e8 })
    return advice.some(each => each.type === 'plan' && each.shares !== undefined)
  }
  t.same([1, 8].map(isDivided), [false, true])
})

t.test('a link that needs most of a whole call for the gradients alone is not tried', async t => {
  const isDivided = (seconds: number): boolean => {
    const balance = new Balance(false)
    balance.addTrainer('a', 'a')
    balance.take({ type: 'site', site: 0, name: 'Net', trains: true, gpu: null })
    const whole = { calls: 1, callsPerStep: 1, isDivided: false, isRefused: false, seconds: 0.3, forwardSeconds: 0.1 }
    for (let call = 0; call < 3; call++) balance.take({ type: 'calls', site: 0, ...whole })
    const advice = balance.take({ type: 'ready', site: 0, trainer: 'a', bytes: 1e8, seconds, trainedBytes: 1e8 })
    return advice.some(each => each.type === 'plan' && each.shares !== undefined)
  }
  t.same([0.1, 0.22].map(isDivided), [true, false])
})
