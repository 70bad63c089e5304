// runs long
import { once } from 'node:events'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { text } from 'node:stream/consumers'
import t, { type Test } from 'tap'
import { MlflowTracker } from '../../library/tracking/mlflow.ts'
import { checkMlflow } from '../../library/tracking/mlflow-client.ts'
import { ScalarCombiner } from '../../library/tracking/scalars.ts'
import type { JobEvent } from '../../node/service-types.ts'

const job = 'job-1'
const done: JobEvent = { type: 'state', job, state: 'done' }

function report(step: number, loss: number, trainer = 'a'): JobEvent {
  const speed = { samplesPerSecond: 100, bytesSent: 0, computeMs: 1, exchangeMs: 1 }
  return { type: 'metrics', job, trainer, rank: 0, step, epoch: 0, samples: step, loss, time: 1000 * step, ...speed }
}

/** Starts a tracker and a stand-in for MLflow, whose status for each request comes from `answer`. */
async function track(t: Test, answer: (route: string) => number | Promise<number>, env = {}) {
  const metrics: { key: string; step: number }[] = []
  const credentials = new Set<string | undefined>()
  const server = createServer(async (request, response) => {
    const body = await text(request)
    credentials.add(request.headers.authorization)
    response.statusCode = await answer(request.url ?? '')
    if (response.statusCode === 200 && request.url?.endsWith('log-batch')) metrics.push(...(JSON.parse(body).metrics ?? []))
    response.end(
      JSON.stringify({ experiment: { experiment_id: '1' }, run: { info: { run_id: 'r', artifact_uri: 'mlflow-artifacts:/r' } } })
    )
  }).listen(0, '127.0.0.1')
  await once(server, 'listening')
  t.teardown(() => void server.close().closeAllConnections())
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`
  const warnings: string[] = []
  const warned = Promise.withResolvers<void>()
  const warn = (message: string) => {
    warnings.push(message)
    warned.resolve()
  }
  const tracker = new MlflowTracker({ url, folder: t.testdir(), config: { job, spec: {} }, env, warn })
  const steps = () => metrics.filter(({ key }) => key === 'train/loss').map(({ step }) => step)
  return { tracker, warnings, warned: warned.promise, credentials, metrics, steps }
}

t.test('a step has the mean loss and the total throughput of the trainers that are in the job', async t => {
  const combiner = new ScalarCombiner()
  const shrinks: JobEvent = { type: 'generation', job, generation: 2, members: ['a'], reason: 'b died' }
  const events = [report(1, 1), report(1, 3, 'b'), report(2, 2, 'b'), report(2, 1), shrinks, report(3, 1), done]
  const rows = events.flatMap(event => combiner.add(event)).map(({ step, values }) => ({ step, ...Object.fromEntries(values) }))
  t.equal(rows.length, 3)
  t.has(rows, [
    { step: 1, 'train/loss': 2, 'speed/samples_per_second': 200 },
    { step: 2, 'train/loss': 1.5, 'speed/samples_per_second': 200 },
    { step: 3, 'train/loss': 1, 'speed/samples_per_second': 100 }
  ])
})

t.test("a script's values reach MLflow under names that it accepts", async t => {
  const { tracker, metrics } = await track(t, () => 200)
  tracker.record({ type: 'values', job, step: 7, values: { 'top 5': 0.5 }, time: 1 })
  tracker.record(done)
  await tracker.finish()
  t.has(metrics, [{ key: 'metrics/top_5', step: 7, value: 0.5 }])
})

t.test('MLflow gets every value once after an outage, which causes one warning', async t => {
  let failures = 2
  const recovered = Promise.withResolvers<void>()
  const answer = (route: string) => {
    if (failures > 0) return failures-- && 503
    if (route.endsWith('log-batch')) recovered.resolve()
    return 200
  }
  const { tracker, warnings, credentials, steps } = await track(t, answer, { MLFLOW_TRACKING_TOKEN: 'secret' })
  let step = 0
  const training = setInterval(() => tracker.record(report(++step, 1)), 20)
  await recovered.promise
  clearInterval(training)
  tracker.record(done)
  await tracker.finish()
  t.same(
    steps(),
    Array.from({ length: step }, (_, i) => i + 1)
  )
  t.equal(warnings.length, 1)
  t.same([...credentials], ['Bearer secret'])
})

t.test('while MLflow does not answer, the buffer is thinned, and the missing values are counted', async t => {
  const asked = Promise.withResolvers<void>()
  const awake = Promise.withResolvers<number>()
  const { tracker, warnings, metrics, steps } = await track(t, () => {
    asked.resolve()
    return awake.promise
  })
  tracker.record(report(1, 1))
  await asked.promise
  for (let step = 2; step <= 21_000; step++) tracker.record(report(step, 1))
  tracker.record(done)
  awake.resolve(200)
  await tracker.finish()
  t.ok(metrics.length <= 100_000)
  t.same([steps()[0], steps().at(-1)], [1, 21_000])
  t.match(warnings, [`${5 * 21_000 - metrics.length} metric values are missing`])
})

t.test('refused credentials cause one warning, which does not show them', async t => {
  const env = { MLFLOW_TRACKING_USERNAME: 'ada', MLFLOW_TRACKING_PASSWORD: 'secret' }
  const { tracker, warnings, warned, credentials } = await track(t, () => 401, env)
  tracker.record(report(1, 1))
  await warned
  await tracker.finish()
  t.same([...credentials], [`Basic ${btoa('ada:secret')}`])
  t.equal(warnings.length, 1)
  t.match(warnings[0], 'HTTP 401 (check MLFLOW_TRACKING_TOKEN')
  t.notMatch(warnings[0], 'secret')
})

t.test('--mlflow takes only the URL of a server, without credentials, for a job that is followed', async t => {
  for (const mlflow of ['localhost:5000', './mlruns', 'sqlite:///m.db', '']) t.throws(() => checkMlflow({ mlflow }), /takes the URL/)
  t.throws(() => checkMlflow({ mlflow: 'http://ada:secret@localhost' }), /must not contain credentials/)
  t.throws(() => checkMlflow({ mlflow: 'http://localhost', detach: true }), /omit --detach/)
})
