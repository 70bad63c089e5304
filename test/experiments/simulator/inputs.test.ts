import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { createDelays } from '../../../experiments/simulator/delays.ts'
import {
  parseChurn,
  parseChurnTrace,
  parseDelay,
  parseDelayTrace,
  parseLinks,
  parseNetwork,
  readChurnTrace,
  readDelayTrace
} from '../../../experiments/simulator/index.ts'

t.test('errors in a delay trace name the line or the missing data', async t => {
  const { times, mean } = parseDelayTrace('trainer,step,ms\n0,0,5\n0,1,6\n1,1,8\n1,0,7\n', 'x.csv')
  t.equal(mean, 6.5)
  t.same(
    times.map(row => [...row]),
    [
      [5, 6],
      [7, 8]
    ]
  )
  const refused: [string, RegExp][] = [
    ['trainer,step,ms\n0,0,5\n0,2,6\n', /^x\.csv: step 1 of trainer 0 is missing/],
    ['trainer,step,ms\n0,0,5\n2,0,6\n', /^x\.csv: trainer 1 is missing/],
    ['trainer,step,ms\n0,0,5\n0,1,-3\n', /^x\.csv, line 3: trainer 0 takes -3 ms for step 1; times cannot be negative$/],
    ['trainer,step,ms\n0,0,5\n0,0,6\n', /^x\.csv, line 3: step 0 of trainer 0 is listed twice$/],
    ['trainer,step,ms\n0,0,\n', /^x\.csv, line 2: expected trainer,step,ms, but got '0,0,'$/],
    ['trainer,step,ms\n0,0,fast\n', /^x\.csv, line 2/],
    ['a,b,c\n', /^x\.csv, line 1: the header/],
    ['trainer,step,ms\n', /^x\.csv: the trace has no rows$/],
    ['trainer,step,ms\n0,0,0\n', /^x\.csv: every time in the trace is 0$/]
  ]
  for (const [text, message] of refused) t.throws(() => parseDelayTrace(text, 'x.csv'), { name: 'MalformedError', message })
  await t.rejects(readDelayTrace('no-such-file.csv'), { name: 'InvalidParametersError', message: /no-such-file\.csv cannot be read/ })
})

t.test('errors in a churn trace name the line', async t => {
  t.same(parseChurnTrace('ms,event,slot\n10,kill,1\n20,join,1\n', 'c.csv'), [
    { time: 10, event: 'kill', slot: 1 },
    { time: 20, event: 'join', slot: 1 }
  ])
  t.throws(() => parseChurnTrace('ms,event,slot\n10,kill,1\n5,join,1\n', 'c.csv'), {
    message: /^c\.csv, line 3: 5 ms is earlier than 10 ms/
  })
  t.throws(() => parseChurnTrace('ms,event,slot\n-1,kill,1\n', 'c.csv'), { message: /^c\.csv, line 2/ })
  t.throws(() => parseChurnTrace('ms,event,slot\n1,explode,1\n', 'c.csv'), { message: /^c\.csv, line 2/ })
  await t.rejects(readChurnTrace('no-such-file.csv'), { name: 'InvalidParametersError' })
})

t.test('churn can be given by name, and errors in a link table name the line', async t => {
  t.same(parseChurn('mtbf:600000,30000'), { mtbf: 600_000, repair: 30_000 })
  t.same(parseChurn('trace:a,b.csv'), { file: 'a,b.csv' })
  for (const text of ['', 'mtbf:5', 'mtbf:0,5', 'mtbf:5,-1', 'mtbf:1,2,3', 'trace:', 'often:1,2']) {
    t.throws(() => parseChurn(text), { name: 'InvalidParametersError', message: /mtbf:MS,REPAIR_MS or trace:FILE/ })
  }
  t.same(parseLinks('from,to,ms,gbps\n0,1,20-60,0.1\n1,0,5,\n0,2,,1\n', 'l.csv'), [
    { from: 0, to: 1, latency: [20, 60], gbps: 0.1 },
    { from: 1, to: 0, latency: [5, 5] },
    { from: 0, to: 2, gbps: 1 }
  ])
  for (const line of ['0,0,5,1', '0,1,-5,1', '0,1,6-5,1', '0,1,5,0', '0,1,5', '0,x,5,1', '0,1,5,1,2', '0,1,fast,1']) {
    t.throws(() => parseLinks(`from,to,ms,gbps\n${line}${line === '0,1,5' ? ',-1' : ''}\n`, 'l.csv'), {
      name: 'MalformedError',
      message: /^l\.csv, line 2: /
    })
  }
  t.throws(() => parseLinks('from,to,ms,gbps\n0,1,5,\n0,1,6,\n', 'l.csv'), {
    message: /^l\.csv, line 3: the link from 0 to 1 is listed twice/
  })
})

t.test('delay models and networks can be given by name', async t => {
  const models = {
    constant: { model: 'constant' },
    'lognormal:0.7': { model: 'lognormal', sigma: 0.7 },
    exponential: { model: 'exponential' },
    'straggler:5': { model: 'straggler', factor: 5, count: 1 },
    'straggler:3,2': { model: 'straggler', factor: 3, count: 2 },
    'pause:0,200': { model: 'pause', start: 0, length: 200 },
    'bursts:4,1000,200': { model: 'bursts', factor: 4, every: 1000, length: 200 },
    'trace:a.csv': { model: 'trace', file: 'a.csv' }
  }
  for (const [text, spec] of Object.entries(models)) t.strictSame(parseDelay(text), spec)
  for (const text of [
    '',
    'stragler:5',
    'straggler:0',
    'straggler:5,1.5',
    'constant:1',
    'pause:5',
    'bursts:1,2,3,4',
    'trace:',
    'lognormal:x'
  ]) {
    t.throws(() => parseDelay(text), { name: 'InvalidParametersError', message: /straggler\[:FACTOR/ })
  }
  t.equal(parseNetwork('ib').gbps, 100)
  t.same(parseNetwork('20-60ms/0.1gbps').latency, [20, 60])
  for (const text of ['', 'token-ring', '5ms', '5-2ms/1gbps', '1ms/0gbps']) {
    t.throws(() => parseNetwork(text), { name: 'InvalidParametersError', message: /10gbe/ })
  }
})

t.test('delay models have their specified means and distributions', async t => {
  const seed = 11
  t.comment('seed', seed)
  const n = 20_000
  const mean = (text: string, slot = 3) => {
    const delays = createDelays(parseDelay(text), slot, createRng(`${seed}/${text}`))
    let sum = 0
    let now = 0
    for (let i = 0; i < n; i++) {
      const ms = delays.next(now, 10)
      now += ms
      sum += ms
    }
    return sum / n
  }
  t.equal(mean('constant'), 10)
  t.ok(Math.abs(mean('lognormal:0.5') - 10) < 0.2)
  t.ok(Math.abs(mean('exponential') - 10) < 0.3)
  t.equal(mean('straggler:5', 0), 50)
  t.equal(mean('straggler:5', 1), 10)
  t.equal(mean('straggler:5,2', 1), 50)
  // The trainer is five times slower for a fifth of the time, so one step in 21 is slow.
  const bursts = mean('bursts:5,800,200')
  t.ok(bursts > 11 && bursts < 13.5, `${bursts}`)
})
