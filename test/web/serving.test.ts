import t from 'tap'
import { InvalidParametersError, UnreachableError } from '../../common/index.ts'
import { Batcher, type Compute } from '../../inference/serving/batcher.ts'
import { fromRaw, type Tensors, toRaw } from '../../inference/serving/tensors.ts'
import type { Signature } from '../../inference/serving/types.ts'
import { MAX_BODY_BYTES } from '../../web/serving/routes.ts'
import { listenFor } from '../../web/serving/server.ts'

const rowsOf = (values: number[], width = 1): Tensors => ({ x: toRaw('x', 'float32', [values.length / width, width], values) })
const valuesOf = (tensor: Tensors[string]): number[] => Array.from(fromRaw(tensor).data as Float32Array)

/** A replica that doubles its input, refuses negative values, and records the size of each batch. */
function doubler(sizes: number[] = []): Compute {
  return async ({ x }) => {
    sizes.push(x!.shape[0]!)
    const values = valuesOf(x!)
    if (values.some(value => value < 0)) throw new InvalidParametersError('a value is negative')
    const doubled = values.map(value => 2 * value)
    return { y: toRaw('y', 'float32', x!.shape, doubled) }
  }
}

function batcherOf(replicas: Record<string, Compute>, maxBatch = 8, timeoutMs = 60_000): Batcher {
  const batcher = new Batcher({ maxBatch, timeoutMs })
  batcher.setReplicas(new Map(Object.entries(replicas)))
  t.teardown(() => batcher.close(new Error('closed')))
  return batcher
}

// The batcher's timer does not keep the process alive by itself.
const keepAlive = setInterval(() => {}, 1000)
t.teardown(() => clearInterval(keepAlive))

t.test('concurrent requests of equal shape share batches, and each gets its own rows', async t => {
  const sizes: number[] = []
  const batcher = batcherOf({ a: doubler(sizes) })
  const requests = [...Array.from({ length: 10 }, (_, i) => rowsOf([i])), rowsOf([1, 2], 2)]
  const results = await Promise.all(requests.map(inputs => batcher.run(inputs)))
  t.same(
    results.map(({ y }) => valuesOf(y!)),
    [...Array.from({ length: 10 }, (_, i) => [2 * i]), [2, 4]]
  )
  t.same(sizes, [8, 2, 1])
})

t.test('an invalid request does not fail the others in its batch', async t => {
  const batcher = batcherOf({ a: doubler() })
  const results = await Promise.allSettled([1, -1, 3].map(value => batcher.run(rowsOf([value]))))
  t.match(results, [{ status: 'fulfilled' }, { reason: { message: 'a value is negative' } }, { status: 'fulfilled' }])
})

t.test('a request that exceeds one call is split, unless a single sample does', async t => {
  const sizes: number[] = []
  const batcher = batcherOf({ a: doubler(sizes) })
  const values = Array.from({ length: 600_000 }, (_, i) => i)
  const { y } = await batcher.run(rowsOf(values, 200_000))
  t.ok(valuesOf(y!).every((value, i) => value === 2 * i))
  t.same(
    [y!.shape, sizes],
    [
      [3, 200_000],
      [2, 1]
    ]
  )
  await t.rejects(batcher.run(rowsOf(values, 600_000)), { name: 'TooLargeError', message: /one sample has 2400000 bytes/ })
})

t.test('the batch of a replica that fails or is removed goes to another one', async t => {
  const failing = batcherOf({ a: () => Promise.reject(new UnreachableError('gone')), b: doubler() })
  t.same(valuesOf((await failing.run(rowsOf([1]))).y!), [2])
  const hanging: Batcher = batcherOf({
    a: (_, signal) =>
      new Promise((_, reject) => {
        signal.addEventListener('abort', () => reject(signal.reason))
        hanging.setReplicas(new Map([['b', doubler()]]))
      })
  })
  t.same(valuesOf((await hanging.run(rowsOf([2]))).y!), [4])
  await t.rejects(batcherOf({}, 8, 1).run(rowsOf([1])), { name: 'UnreachableError' })
})

t.test('the server speaks the Open Inference Protocol', async t => {
  const batcher = batcherOf({ a: doubler() })
  const signature: Signature = {
    version: 1,
    inputs: [{ name: 'x', type: 'float32', shape: [-1, 2] }],
    outputs: [{ name: 'y', type: 'float32', shape: [-1, 2] }],
    scores: 'y',
    interpretation: { loss: 'mse', kind: 'regression', activated: false }
  }
  const { url, token, close } = await listenFor({ name: 'net', signature, ready: true, run: inputs => batcher.run(inputs) }, { port: 0 })
  t.teardown(close)
  const send = (path: string, body?: string | Buffer, headers: object = {}) =>
    fetch(url + path, { method: body === undefined ? 'GET' : 'POST', body, headers: { authorization: `Bearer ${token}`, ...headers } })
  const answer = async (...request: Parameters<typeof send>) => {
    const response = await send(...request)
    return { status: response.status, ...((await response.json()) as object) }
  }
  const route = '/v2/models/net/infer'
  const input = { name: 'x', datatype: 'FP32', shape: [1, 2], data: [1, 2] }
  const infer = (changes: object) => answer(route, JSON.stringify({ id: 'r1', inputs: [{ ...input, ...changes }] }))

  t.match(url, /^http:\/\/127\.0\.0\.1:/)
  t.same(await answer('/v2/health/ready', undefined, { authorization: '' }), { status: 200, ready: true })
  t.match(await answer('/v2/models/net', undefined, { authorization: '' }), { status: 401, error: /^the token is missing/ })
  t.match(await answer('/v2', undefined, { origin: 'http://example.com' }), { status: 403, error: /^requests from the origin/ })
  t.match(await answer('/v2/models/net'), { status: 200, name: 'net', inputs: [{ name: 'x', datatype: 'FP32', shape: [-1, 2] }] })
  t.match(await answer('/v2/models/other'), { status: 404, error: /no model "other"; this server has 'net'/ })
  t.match(await infer({ shape: [2, 1] }), { status: 400, error: "the input 'x' has the shape [2, 1], but the model takes [-1, 2]" })
  t.match(await infer({ data: [1] }), { status: 400, error: /has 1 values, but the shape \[1, 2\] needs 2/ })
  t.match(await infer({ data: [1, '2'] }), { status: 400, error: /not a number at index 1/ })
  t.match(await infer({ name: 'z' }), { status: 400, error: /no input 'z'; its inputs are x/ })
  t.match(await answer(route, '{'), { status: 400, error: /not valid JSON/ })
  t.match(await answer(route, Buffer.alloc(MAX_BODY_BYTES + 1)), { status: 413, error: /exceeds the limit/ })
  t.match(await answer('/v2/models/net/predict', 'x', { 'content-type': 'image/png' }), { status: 400, error: /does not describe/ })
  const output = { name: 'y', datatype: 'FP32', shape: [1, 2] }
  t.same(await infer({ data: [[1, 2]] }), { status: 200, model_name: 'net', id: 'r1', outputs: [{ ...output, data: [2, 4] }] })

  const binaryInput = { name: 'x', datatype: 'INT16', shape: [1, 2], parameters: { binary_data_size: 4 } }
  const head = Buffer.from(JSON.stringify({ inputs: [binaryInput], parameters: { binary_data_output: true } }))
  const body = Buffer.concat([head, Buffer.from(Int16Array.of(3, 4).buffer)])
  const response = await send(route, body, { 'inference-header-content-length': String(head.length) })
  const bytes = await response.arrayBuffer()
  const length = Number(response.headers.get('inference-header-content-length'))
  t.same(JSON.parse(Buffer.from(bytes, 0, length).toString()).outputs, [{ ...output, parameters: { binary_data_size: 8 } }])
  t.same([...new Float32Array(bytes.slice(length))], [6, 8])
})

t.test('a value that an integer input cannot represent is refused', async t => {
  for (const [type, value] of [
    ['uint8', 256],
    ['int32', 0.5],
    ['int64', 0.5],
    ['bool', 2]
  ] as const) {
    t.throws(() => toRaw('x', type, [1], [value]), new RegExp(`${type} cannot represent`))
  }
})
