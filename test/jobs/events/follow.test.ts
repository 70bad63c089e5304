import t from 'tap'
import { LocalJob } from '../../../jobs/agent/local-job.ts'
import { follow } from '../../../jobs/events/follow.ts'
import type { Mesh } from '../../../mesh/index.ts'
import { goodRun } from '../../cli/fake-node.ts'

const ON_TRUNK = { branch: '', isOnBranch: () => true, isOfRival: LocalJob.prototype.isOfRival }

/** Returns the events that a node yields when another node sends it this history. */
async function followed(told: unknown[]): Promise<unknown[]> {
  const mesh = {
    peer: 'a',
    alive: () => ['a', 'b'],
    records: { list: () => [] },
    onMembers: () => () => {},
    async *stream() {
      for (const value of [...told, null]) yield new TextEncoder().encode(JSON.stringify(value))
    }
  }
  const journal = {
    async *read() {
      yield undefined
    }
  }
  const job = { ...ON_TRUNK, record: { job: 'job-1' }, journal }
  const events = []
  for await (const event of follow(mesh as unknown as Mesh, job as unknown as LocalJob, { live: false })) events.push(event)
  return events
}

const entries = (events: unknown[]) => events.map((event, i) => ({ n: i + 1, time: i, event }))

t.test("another node's events arrive as it reports them", async t => {
  t.same(await followed(entries(goodRun())), goodRun())
})

t.test('a malformed event is dropped, and later events are not', async t => {
  const resumed = { type: 'resumed', job: 'job-1' }
  const wrong = [
    { type: 'generation', job: 'job-1', generation: 2, reason: 'no members' },
    { type: 'paused', job: 'job-1', missing: 'B', message: 'm' },
    { type: 'state', job: 'job-1', state: 'flying' },
    { type: 'of a later release', job: 'job-1' },
    'nonsense'
  ]
  t.same(await followed(entries([...wrong, resumed])), [resumed])
})

t.test('a NaN loss stays NaN, and control characters are removed from text', async t => {
  const evaluation = { type: 'evaluation', job: 'job-1', epoch: 0, step: 1, loss: Number.NaN }
  t.same(await followed(entries([evaluation, { type: 'log', level: 'warn', message: 'a\u001b[2Jb', node: 'b' }])), [
    evaluation,
    { type: 'log', level: 'warn', message: 'a [2Jb', node: 'b' }
  ])
})

t.test("a job's end is reported last, regardless of clock skew", async t => {
  const [done, resumed] = [
    { type: 'state', job: 'job-1', state: 'done' },
    { type: 'resumed', job: 'job-1' }
  ]
  t.same(await followed(entries([done, resumed])), [resumed, done])
})

/** Follows a job whose events come from nodes b and c. Each request to a node gets that node's next part. */
function live(tell: Record<string, (() => AsyncGenerator<unknown> | unknown[])[]>) {
  let look = () => {}
  const mesh = {
    peer: 'a',
    alive: () => ['a', ...Object.keys(tell)],
    records: { list: () => [] },
    onMembers(callback: () => void) {
      look = callback
      return () => {}
    },
    async *stream(peer: string) {
      for await (const value of tell[peer]!.shift()?.() ?? []) yield new TextEncoder().encode(JSON.stringify(value))
      setImmediate(() => look())
    }
  }
  const journal = {
    async *read() {
      yield undefined
    }
  }
  const job = { ...ON_TRUNK, record: { job: 'job-1' }, journal, result: undefined as unknown }
  return { job, events: follow(mesh as unknown as Mesh, job as unknown as LocalJob, {}) }
}

const log = (n: number, time: number, message = `${n}`) => ({ n, time, event: { type: 'log', level: 'info', message, node: 'b' } })

t.test('a slow reader blocks several nodes, and then receives all of their events', async t => {
  const count = 8000
  let told = 0
  const tell = async function* () {
    yield null
    for (let n = 1; n <= count; n++) {
      told++
      yield log(n, n)
    }
  }
  const { job, events } = live({ b: [tell], c: [tell] })
  let heard = 0
  for await (const _ of events) {
    if (heard++ > 0) continue
    for (let before = -1; told > before; await new Promise(setImmediate)) before = told
    t.ok(told < 2 * count, `${told} were told ahead`)
    job.result = {}
  }
  t.equal(heard, 2 * count)
})

t.test('events are not lost if a node continues from an older number after a power failure', async t => {
  const { job, events } = live({
    b: [() => [log(1, 10), log(2, 20), log(3, 30), null], () => [log(1, 10), log(2, 40, 'new'), null, log(3, 50, 'newer')]]
  })
  const heard: unknown[] = []
  for await (const event of events) {
    heard.push((event as { message?: string }).message)
    if (heard.at(-1) === 'newer') job.result = {}
  }
  t.same(heard, ['1', '2', '3', 'new', 'newer'])
})

t.test('an epoch that a returning trainer announces again is shown once', async t => {
  const [first, second] = [0, 1].map(epoch => ({ type: 'epoch', job: 'job-1', epoch, committed: 10, duplicated: 0 }))
  t.same(await followed(entries([first, first, second, first])), [first, second])
})
