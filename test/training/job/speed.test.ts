// The verdict on a job's speed. Jobs run in virtual time, bucket by bucket. bench/verdict.ts does the same with real scripts and links.
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import type { JobEvent, SpeedSettings } from '../../../jobs/types.ts'
import { type JobFlags, jobSpec } from '../../../library/job-spec.ts'
import type { ScriptTimes } from '../../../training/engines/pytorch/schema.ts'
import { SpeedMeter } from '../../../training/job/speed/meter.ts'
import { PassSizes } from '../../../training/job/speed/pass-sizes.ts'
import type { Choices } from '../../../training/job/speed/report.ts'
import { withVerdicts } from '../../../training/job/speed/with-verdicts.ts'
import { resolveSpec } from '../../../training/spec/spec.ts'
import { verdictLines } from '../../../training/spec/speed-wording.ts'
import { choicesOf } from '../../../training/trainer/session/speed-choices.ts'

const BATCH = 42
const VALUES = 1_000_000
const UPDATE_MS = 30

interface Job extends SpeedSettings {
  /** The milliseconds in which each host computes a sample, and reads one. */
  hosts: Record<string, number>
  readMs?: Record<string, number>
  /** The time in which a link carries all gradients once. */
  linkMs: number
  buckets: number
  /** What the first host does before every fourth step. */
  saveMs?: number
  evaluateMs?: number
  /** What a pass takes whatever its samples are, and what gradmesh adds to that. */
  fixedMs?: number
  ownMs?: number
  /** The sizes of the timed trials, and that of the loader's batches. */
  trials?: number[]
  batch?: number
  /** The share of their time that the samples take when several trainers sort them. */
  sorted?: number
  shares?: number[]
  /** How long the script and gradmesh work before the first step and after the last. */
  around?: { scriptMs: number; ownMs: number }
  noise?: number
  /** The steps in which the second host stands still for a minute. */
  pauses?: number[]
  steps?: number
  /** The trainers form a new group after this many steps, which takes ten seconds. */
  groupSteps?: number
  choices?: Partial<Choices>
}

/** Gives each sample to the host that would finish it first. */
function sharesOf(costs: number[]): number[] {
  const shares = costs.map(() => 2)
  for (let left = BATCH - 2 * costs.length; left > 0; left--) {
    const ends = costs.map((ms, i) => (shares[i] + 1) * ms)
    shares[ends.indexOf(Math.min(...ends))]++
  }
  return shares
}

/** Returns the reports of a job's trainers, and the mean time of its steps. */
function simulate(job: Job) {
  const { interval = 1, steps = 1026, noise = 0, groupSteps = steps + 1, fixedMs = 0, ownMs = 0, trials = [8, 4], batch = BATCH } = job
  const random = createRng('speed')
  const hosts = Object.keys(job.hosts).filter(host => !job.exclude?.includes(host))
  const shares = job.shares ?? sharesOf(hosts.map(host => (job.balance ? job.hosts[host] + (job.readMs?.[host] ?? 0) : 1)))
  const sorted = hosts.length > 1 ? job.sorted : undefined
  const bytesWith = (width: number) => (width * VALUES * 2 * (hosts.length - 1)) / hosts.length
  const bytes = bytesWith({ bf16: 2, int8: 1 }[job.codec as string] ?? 4)
  const buckets = interval > 1 ? 1 : job.buckets
  const choices: Choices = {
    ...{ isScript: true, meets: interval > 1 ? 'rounds' : 'steps', hasGlobalBatch: true, minTrainers: 1, isTrial: false, values: VALUES },
    codecs: interval > 1 ? [] : [{ name: 'bf16', bytes: bytesWith(2) }],
    ...(interval === 1 && { balance: { isOn: job.balance === true, count: BATCH, least: 2 }, maxInterval: 512 }),
    ...job.choices
  }
  const meters = hosts.map(host => new SpeedMeter(host, () => choices))
  const events: JobEvent[] = []
  const outsideMs = hosts.map(() => job.around?.scriptMs ?? 0)
  let now = 0
  for (let step = 1; step <= steps; step++) {
    if (step % groupSteps === 0) now += 10_000
    const works = hosts.map((host, i) => {
      const [saveMs = 0, evaluateMs = 0] = i === 0 && step % 4 === 0 ? [job.saveMs, job.evaluateMs] : []
      const pauseMs = i === 1 && job.pauses?.includes(step) ? 60_000 : 0
      const count = Math.ceil(shares[i] / batch)
      const passMs = pauseMs + count * fixedMs + shares[i] * (sorted ?? 1) * job.hosts[host] * Math.exp(noise * random.normal())
      const computeMs = passMs + ownMs
      outsideMs[i] += UPDATE_MS + saveMs + evaluateMs
      const script: ScriptTimes = {
        passes: Array.from({ length: count }, () => [shares[i] / count, batch, passMs / count]),
        trials: step === 1 ? trials.map(size => [size, fixedMs + size * job.hosts[host]]) : [],
        ...(sorted && { padded: [shares[i], passMs / sorted] }),
        outsideMs: outsideMs[i]
      }
      const dataWaitMs = shares[i] * (job.readMs?.[host] ?? 0)
      const end = now + UPDATE_MS + saveMs + evaluateMs + dataWaitMs + computeMs
      // The backward pass is two thirds of the computation.
      return {
        saveMs,
        dataWaitMs,
        computeMs,
        script,
        end,
        readyAt: (bucket: number) => end - (computeMs * 2 * (buckets - bucket)) / (3 * buckets)
      }
    })
    const bucketMs = step % interval === 0 ? (job.linkMs * bytes) / (4 * VALUES) / buckets : 0
    for (let bucket = 1; bucket <= buckets; bucket++) now = Math.max(now, ...works.map(work => work.readyAt(bucket))) + bucketMs
    for (const [i, { end, readyAt, ...times }] of works.entries()) {
      const followsRound = interval > 1 ? step % interval === 0 : undefined
      const group = {
        name: String(Math.floor(step / groupSteps)),
        size: hosts.length,
        isMain: i === 0,
        lastBucket: 1 / buckets,
        followsRound
      }
      const counts = { trained: shares[i], samples: step * BATCH, bytesSent: Math.floor(step / interval) * bytes, isLast: step === steps }
      const speed = meters[i].add({ ...times, ...counts, group, exchangeMs: now - end, aheadMs: end - readyAt(1) }, now)
      if (speed !== undefined) events.push({ type: 'log', level: 'debug', message: '', node: hosts[i], speed })
    }
  }
  const wholeMs = now + (job.around ? job.around.scriptMs + job.around.ownMs : 0)
  const submitted = performance.timeOrigin
  const speed = { format: 1, submitted, ended: submitted + wholeMs, stage: 0, samples: steps * BATCH, outsideMs: outsideMs[0] }
  if (job.around) events.push({ type: 'log', level: 'debug', message: '', node: hosts[0], speed })
  return { events, stepMs: now / steps, wholeMs }
}

async function verdictsOf(job: Job) {
  async function* events(): AsyncGenerator<JobEvent> {
    yield* simulate(job).events
    yield { type: 'state', job: 'j', state: 'done' }
  }
  const logged = (await Array.fromAsync(withVerdicts(events(), node => node))).filter(event => event.type === 'log')
  return logged.map(({ message, verdict }) => ({ message, ...verdict! }))
}

const healthy: Job = { hosts: { a: 100, b: 101, c: 102 }, linkMs: 50, buckets: 8 }

/** Each has what is planted, the expected verdict, and the remedy if flags cannot express it. */
const CASES: Record<string, [Partial<Job>, { cause?: string; host?: string; message: RegExp }, Partial<Job>?]> = {
  'a healthy job': [{}, { message: /^3 machines train 2\.\d times as fast as a alone \(estimated\)$/ }],
  'a slow loader': [
    { readMs: { a: 150, b: 150, c: 150 } },
    { cause: 'loader', message: /the loader takes 5\d %.*num_workers/ },
    { readMs: {} }
  ],
  'a slow disk on one host': [{ readMs: { b: 200 } }, { cause: 'loader', host: 'b', message: /the loader on b/ }, { readMs: {} }],
  'a slow host': [{ hosts: { a: 100, b: 300, c: 101 } }, { cause: 'host', host: 'b', message: /b needs 3\.0 times.* and --balance would/ }],
  'a useless host': [
    { hosts: { a: 100, b: 101, c: 3000 } },
    { cause: 'host', host: 'c', message: /slower than a.* and --exclude c would/ }
  ],
  'a slow link': [{ linkMs: 1500 }, { cause: 'link', message: /and --codec bf16 would/ }],
  'a useless link': [{ linkMs: 30_000 }, { cause: 'link', message: /slower than a.* --exclude [bc],[bc] .* or --strategy local-sgd/ }],
  'a slow host on a slow link': [
    { hosts: { a: 100, b: 300, c: 101 }, linkMs: 1400 },
    { cause: 'host', host: 'b', message: /--(bal|exc)/ }
  ],
  'passes with a fixed part': [{ fixedMs: 1400 }, { message: /^3 machines train [\d.]+ times as fast/ }],
  'whole batches, without trials': [{ fixedMs: 1400, batch: 7, trials: [] }, { message: /^3 machines train [\d.]+ times as fast/ }],
  'a slow host and a fixed part': [
    { hosts: { a: 100, b: 300, c: 101 }, fixedMs: 1000 },
    { cause: 'host', host: 'b', message: /--balance/ }
  ],
  'frequent saving': [{ saveMs: 8000 }, { cause: 'saving', message: /saving takes 5\d %/ }, { saveMs: 800 }],
  'frequent validation': [{ evaluateMs: 8000 }, { cause: 'evaluation', message: /only the main trainer/ }, { evaluateMs: 800 }]
}

for (const [name, [planted, expected, remedied]] of Object.entries(CASES)) {
  for (const buckets of [1, 8]) {
    t.test(`${name} is recognized ${buckets > 1 ? 'with' : 'without'} overlap, and its figures come true`, async t => {
      const job = { ...healthy, ...planted, buckets }
      const [first, last, ...more] = await verdictsOf(job)
      const isNear = (promised: number, real: number, what: string) =>
        t.ok(Math.abs(promised / real - 1) < 0.1, `${what}: ${promised} was promised, and ${real} reached`)
      const gainOf = (change?: Partial<Job>) => simulate(job).stepMs / simulate({ ...job, ...change }).stepMs
      t.match(first.message, expected.message)
      t.same([first.cause, first.host, last.cause, last.isFinal, more], [expected.cause, expected.host, expected.cause, true, []])
      isNear(first.speedup, 1 / gainOf({ exclude: ['b', 'c'] }), 'the speedup')
      for (const { action, gain, settings } of first.remedies) isNear(gain, gainOf(settings ?? remedied), action)
    })
  }
}

t.test('neither a link that the backward pass hides nor batches of unequal cost are blamed on the link', async t => {
  t.equal((await verdictsOf({ ...healthy, linkMs: 650 }))[0].cause, undefined)
  t.equal((await verdictsOf({ ...healthy, linkMs: 650, buckets: 1 }))[0].cause, 'link')
  t.notOk((await verdictsOf({ ...healthy, noise: 0.5 })).some(({ cause }) => cause === 'link'))
})

t.test('the advice to keep one machine says if plain Python would beat that job', async t => {
  const messageWith = async (ownMs: number) => (await verdictsOf({ ...healthy, linkMs: 30_000, ownMs }))[0].message
  t.match(await messageWith(4000), /--exclude .*; plain Python would beat a job on one machine/)
  t.notMatch(await messageWith(0), /plain Python/)
  const job = { ...healthy, linkMs: 30_000, ownMs: 4000, around: { scriptMs: 15_000, ownMs: 100_000 } }
  const { message, ...verdict } = (await verdictsOf(job)).at(-1)!
  t.match(verdictLines(message, verdict)[1], /--exclude .* would make the steps about .*; the estimate above is for plain Python/)
})

t.test('a host is not blamed for one pause, but for repeated ones', async t => {
  const once = await verdictsOf({ ...healthy, steps: 60, pauses: [20] })
  t.notOk(once.some(({ cause }) => cause !== undefined))
  t.match(once.at(-1)!.message, /2\.9 times .*; with all pauses and changes of trainers, they ran 1\.7 times/)
  t.match((await verdictsOf({ ...healthy, steps: 60, pauses: [20, 40] })).at(-1), { cause: 'host', host: 'b' })
})

t.test('the first verdict needs at most ten steps, and fewer if they are long', async t => {
  t.match(await verdictsOf({ ...healthy, steps: 11 }), [{ isFinal: false }, { isFinal: true }])
  t.match(await verdictsOf({ ...healthy, linkMs: 30_000, steps: 5 }), [{ isFinal: false }, { isFinal: true }])
})

t.test('local steps are not advised if the further samples that they need would use up their gain', async t => {
  const job = { ...healthy, linkMs: 2100 }
  const gain = simulate({ ...job, codec: 'bf16' }).stepMs / simulate({ ...job, interval: 512 }).stepMs
  t.ok(gain > 1.25 && gain < 1.6, `they are ${gain} times as fast as a codec`)
  const [{ remedies }] = await verdictsOf(job)
  t.match(remedies, { length: 1, 0: { action: '--codec bf16' } })
})

t.test('a job whose trainers keep changing gets a verdict too, and the last one counts the changes', async t => {
  const job = { ...healthy, groupSteps: 6 }
  const [first, last] = await verdictsOf(job)
  t.match([first, last], [{ isFinal: false }, { message: /2\.9 times .*; with all pauses and changes of trainers, they ran 1\.4 times/ }])
  t.ok(Math.abs(last.overallSpeedup! - simulate({ ...healthy, exclude: ['b', 'c'] }).stepMs / simulate(job).stepMs) < 0.05)
})

t.test('with local steps, the first verdict says that it lacks the averaging, and the next one includes it', async t => {
  t.match(await verdictsOf({ ...healthy, interval: 20, linkMs: 30_000 }), [
    { message: /^until they first average, 3 machines train 2\.9 times/ },
    { cause: 'link', message: /averaging a quarter as often/ }
  ])
})

/** Returns the same script under plain Python. */
const plain = (job: Job) => simulate({ ...job, exclude: ['b', 'c'], ownMs: 0, around: { scriptMs: job.around?.scriptMs ?? 0, ownMs: 0 } })

t.test("neither the fixed part of a pass nor gradmesh's own work makes a loss look like a gain", async t => {
  const job = { ...healthy, hosts: { a: 1, b: 1, c: 1 }, fixedMs: 500, ownMs: 500 }
  const [{ message, speedup }] = await verdictsOf(job)
  t.match(
    message,
    /^3 machines train 1\.8 times slower than a alone .*; 97 % of a forward and backward pass does not depend on its samples/
  )
  t.ok(Math.abs(speedup - plain(job).stepMs / simulate(job).stepMs) < 0.01)
})

t.test('the padding that sorting saves counts as a gain, which one machine would lose', async t => {
  const job = { ...healthy, sorted: 0.5, trials: [] }
  const [{ speedup, maxSpeedup }] = await verdictsOf(job)
  t.ok(Math.abs(speedup - plain(job).stepMs / simulate(job).stepMs) < 0.01, `the estimate is ${speedup}`)
  t.equal(maxSpeedup, undefined)
  const slow = { ...job, linkMs: 30_000 }
  const [{ remedies }] = await verdictsOf(slow)
  const { gain } = remedies.find(({ settings }) => settings?.exclude?.length === 2)!
  t.ok(Math.abs(gain - simulate(slow).stepMs / plain(slow).stepMs) < 0.1, `the promised gain is ${gain}`)
})

t.test('a gain within the error of the estimate is not called one', async t => {
  const [{ message, speedup }] = await verdictsOf({ ...healthy, fixedMs: 20_000 })
  t.ok(speedup > 1.1, `the estimate is ${speedup}`)
  t.match(message, /^3 machines train about as fast as a alone/)
})

t.test('without a second size, the verdict gives a range that holds the truth', async t => {
  for (const fixedMs of [10, 1400, 100_000]) {
    const job = { ...healthy, fixedMs, trials: [] }
    const [{ message, speedup, maxSpeedup }] = await verdictsOf(job)
    const real = plain(job).stepMs / simulate(job).stepMs
    t.match(message, /at 1\.0 to [\d.]+ times the speed of a alone .* it is unknown how much/)
    t.ok(speedup < real && real < maxSpeedup!, `${real} lies between ${speedup} and ${maxSpeedup}`)
  }
})

t.test('the passes of another group supply the second size, but not the first of them', async t => {
  const sizes = new PassSizes()
  for (const ms of [900, 40, 40, 300]) sizes.add(10, ms)
  sizes.add(20, 700)
  t.equal(sizes.at(10).fixedShare, undefined)
  sizes.add(20, 50)
  t.equal(sizes.at(10).fixedShare, 0.75)
})

t.test("a script's last verdict covers its start and its end, and a command adds its own time", async t => {
  const job = { ...healthy, steps: 22, saveMs: 500, around: { scriptMs: 15_000, ownMs: 100_000 } }
  const { message, ...verdict } = (await verdictsOf(job)).at(-1)!
  t.match(
    message,
    /^3 machines took .* from start to end, and ran 1\.4 times slower than a alone \(estimated\); their steps ran 2\.7 times/
  )
  t.ok(Math.abs(verdict.overallSpeedup! - plain(job).wholeMs / simulate(job).wholeMs) < 0.01)
  t.match(
    verdictLines(message, verdict, verdict.whole!.ms)[0],
    /^speed: the job took .*, and ran 2\.7 times slower than a alone \(estimated\);/
  )
})

t.test('a terminal gets one line at the end, which names the job for the whole time and the group for the steps', async t => {
  const { message, ...verdict } = (await verdictsOf({ ...healthy, around: { scriptMs: 15_000, ownMs: 100_000 } })).at(-1)!
  t.match(verdictLines(message, verdict).join('\n'), /^speed: the job took .*; the steps of 3 machines ran [\d.]+ times as fast$/)
})

t.test('a terminal gets the comparison and one remedy on a line each', async t => {
  const [{ message, ...verdict }] = await verdictsOf({ ...healthy, linkMs: 30_000 })
  t.ok(verdict.remedies.length > 1)
  t.match(verdictLines(message, verdict), {
    length: 2,
    0: /^speed: 3 machines train [\d.]+ times slower than a alone \(estimated\)$/,
    1: /^advice: the link takes \d+ % of the time, and --\S+ \S+ would make the job about [\d.]+ times as fast$/
  })
})

t.test("of nearly equal machines, the main trainer's is the one to keep", async t => {
  const [{ fastest, remedies }] = await verdictsOf({ ...healthy, hosts: { a: 104, b: 100 }, linkMs: 30_000 })
  t.same([fastest, remedies[0].action], ['a', '--exclude b'])
})

t.test('a machine without samples is named', async t => {
  t.match(await verdictsOf({ ...healthy, shares: [21, 21, 0] }), [{ idle: ['c'], message: /2\.0.*; c had no samples/ }])
})

t.test('a single trainer speaks only if something costs much', async t => {
  t.same(await verdictsOf({ ...healthy, exclude: ['b', 'c'] }), [])
  t.match(await verdictsOf({ ...healthy, exclude: ['b', 'c'], readMs: { a: 100 } }), [{ message: /^the loader takes 50 %/ }])
})

t.test('advice lowers --trainers, but --strategy auto keeps it', async t => {
  const actionOf = async (isTrial: boolean) =>
    (await verdictsOf({ ...healthy, hosts: { a: 100, b: 3000 }, choices: { minTrainers: 2, isTrial } }))[0].remedies[0].action
  t.same([await actionOf(false), await actionOf(true)], ['--exclude b --trainers 1', '--balance'])
})

t.test("only flags that suit the job's other settings are advised", async t => {
  const allowed = (flags: JobFlags) => {
    const given = jobSpec({ model: 'train.py', engine: 'pytorch', data: 'python:train_dataset', scriptArgs: [], ...flags }, '/')
    const spec = resolveSpec({ ...given, batch: undefined, globalBatch: 16, epochs: 1 })
    const run = { job: { spec }, dataset: { train: { count: 16_000 }, script: { ranks: flags.ranks } }, sizes: { size: VALUES } }
    const { balance, codecs, maxInterval } = choicesOf(run as never, 2, false)
    return [balance?.count, codecs.length, maxInterval]
  }
  t.same(allowed({}), [16, 2, 50])
  t.same(allowed({ ranks: 4 }), [4, 2, undefined])
  t.same(allowed({ deterministic: true, codec: 'fp16' }), [undefined, 0, 50])
  t.same(allowed({ strategy: 'diloco' }), [undefined, 0, undefined])
})
