import { mkdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { predict, train } from '../../../../library/index.ts'
import { startEmbedded } from '../../../../node/index.ts'
import { type ModelServer, serveModel } from '../../../../web/serving/index.ts'
import { until, Watch } from '../../../processes/cluster.ts'
import { findPython, runPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch', 'safetensors')
const file = new URL('../../fixtures/pytorch-engine/served.py', import.meta.url)

async function ask({ url, name, token }: ModelServer, route: string, body?: object): Promise<{ status: number; body: any }> {
  const headers = { authorization: `Bearer ${token}`, 'content-type': 'application/json' }
  const response = await fetch(`${url}/v2/models/${name}${route}`, { headers, ...(body && { method: 'POST', body: JSON.stringify(body) }) })
  return { status: response.status, body: await response.json() }
}

const distance = (a: number[], b: number[]) => (a.length === b.length ? Math.max(...a.map((x, i) => Math.abs(x - b[i]!))) : Number.NaN)

t.test('PyTorch runs are served', { skip }, async t => {
  const folder = t.testdir()
  const withoutData = join(folder, 'without-data')
  process.env.GRADMESH_TEST_FOLDER = folder
  const node = await startEmbedded({ trainers: 1, device: 'cpu', python })
  t.teardown(() => node.close())
  const trained = (builder: string, data?: string) =>
    train({ node, model: `${fileURLToPath(file)}:${builder}`, data, batch: 8, steps: 2, out: join(folder, builder) })
  const masked = await trained('Masked')

  await t.test("a module gets tensors as its file's dataset gave them, and a Python process that dies is replaced", async t => {
    const expected = JSON.parse(await runPython(python, file, [masked.model]))
    writeFileSync(withoutData, '')
    t.teardown(() => rmSync(withoutData))
    const server = await serveModel(node, masked.model, { port: 0, replicas: 1 })
    t.teardown(() => server.close())
    t.same((await ask(server, '')).body, {
      ...{ name: 'Masked', platform: 'pytorch', outputs: [{ name: 'scores', datatype: 'FP32', shape: [-1, 3] }] },
      inputs: ['INT64', 'BOOL'].map((datatype, i) => ({ name: `input${i}`, datatype, shape: [-1, -1] }))
    })
    const infer = (tokens: number[], rows = 2) =>
      ask(server, '/infer', {
        inputs: [
          { name: 'input1', datatype: 'BOOL', shape: [2, 2], data: [false, true, false, false] },
          { name: 'input0', datatype: 'INT64', shape: [rows, tokens.length / rows], data: tokens }
        ]
      })
    const error = async () => distance((await infer([1, 2, 3, 4])).body.outputs[0].data, expected)
    const [before, unknown, after] = await Promise.all([error(), infer([1, 2, 3, 5]), error()])
    t.ok(Math.max(before, after) < 1e-6, 'an invalid request does not affect the others')
    t.match(unknown, {
      status: 400,
      body: { error: /^Python raised IndexError: index out of range in self \(served.py:\d+ in forward\)$/ }
    })
    t.match(await infer([1, 2, 3, 2 ** 32]), { status: 400, body: { error: /'input0' has the value 4294967296/ } })
    t.match(await infer([1, 2], 1), { status: 400, body: { error: /the inputs have 1 and 2 samples/ } })
    t.match(await ask(server, '/predict', { rows: [{ a: 1 }] }), { status: 400, body: { error: /send tensors to its infer route/ } })

    const watch = new Watch(node, server.job)
    const pids = () => watch.events.flatMap(event => (event.type === 'log' && /^python process (\d+)/.exec(event.message)?.[1]) || [])
    await until('the replica has logged its process', () => pids().length === 1)
    process.kill(Number(pids()[0]), 'SIGKILL')
    t.ok((await error()) < 1e-6, 'a request waits for the new process')
    await server.stop()
    await watch.over
  })

  await t.test('rows of a table get the predictions of mesh predict', async t => {
    const rows = Array.from({ length: 16 }, (_, i) => ({ age: 20 + 3 * i, income: 1000 * (i % 5) }))
    const [data, out] = [join(folder, 'people.csv'), join(folder, 'predicted.jsonl')]
    writeFileSync(data, `age,income,label\n${rows.map(({ age, income }) => `${age},${income},${age > 40 ? 'old' : 'young'}\n`).join('')}`)
    const { job } = await trained('Table', data)
    await predict(job, { node, split: 'train', out })
    const expected = readFileSync(out, 'utf8')
      .trim()
      .split('\n')
      .map(line => JSON.parse(line))
    const server = await serveModel(node, job, { port: 0, replicas: 1 })
    t.teardown(() => server.stop())
    t.match((await ask(server, '')).body, { inputs: [{ datatype: 'FP32', shape: [-1, 2] }], classes: ['old', 'young'] })
    const { predictions } = (await ask(server, '/predict', { rows })).body as { predictions: typeof expected }
    t.same(
      predictions.map(row => row.prediction),
      expected.map(row => row.prediction)
    )
    t.ok(
      distance(
        predictions.flatMap(row => row.scores),
        expected.flatMap(row => row.scores)
      ) < 1e-6
    )
  })

  await t.test('a run that cannot be served is refused with one line', async t => {
    const refusal = (message: RegExp) => ({ exitCode: 2, message })
    const { out } = await trained('Picky')
    await t.rejects(serveModel(node, out!), refusal(/^\S+ cannot be served, because a trial .* failed: .*all tokens are padding.*$/))
    const script = join(folder, 'script')
    mkdirSync(script)
    writeFileSync(join(script, 'config.json'), JSON.stringify({ spec: { engine: 'pytorch', scriptArgs: [] } }))
    await t.rejects(serveModel(node, script), refusal(/was trained by a script.*gradmesh\.export$/))
    const plain = await startEmbedded({ trainers: 1, device: 'cpu' })
    t.teardown(() => plain.close())
    await t.rejects(serveModel(plain, masked.out!), refusal(/needs --python; start the nodes with mesh join --python,/))
  })
})
