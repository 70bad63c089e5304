// starts processes
// Every process that imports Keras takes several seconds to start, so most cases share one (keras/cases.py).
import { execFile } from 'node:child_process'
import { existsSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { promisify } from 'node:util'
import t from 'tap'
import { sampleOrder } from '../../../datasets/index.ts'
import { exportRun, features, predict, test, train } from '../../../library/index.ts'
import { startEmbedded } from '../../../node/index.ts'
import type { JobEvent } from '../../../node/service-types.ts'
import { serveModel } from '../../../web/serving/index.ts'
import { blocksOf } from '../../docs/markdown.ts'
import { Cluster, jsonLines, spec, until, Watch } from '../../processes/cluster.ts'
import { findPython, findTensorflowPython, runPython } from '../support/programs.ts'

const torch = findPython('torch', 'keras')
const tensorflow = findTensorflowPython()
const [python, skip] = [torch.path, torch.skip || tensorflow.skip]
const launcher = new URL('../../../cli/launcher.mjs', import.meta.url).pathname
const fixture = (name: string) => new URL(`./${name}`, import.meta.url)
const folder = t.testdir()
const at = (name: string) => join(folder, name)
const distance = (a: number[], b: number[]) => (a.length === b.length ? Math.max(...a.map((x, i) => Math.abs(x - b[i]!))) : Number.NaN)

/** The largest difference from the weights of `model.fit`, which docs/train/keras.md states. */
const TOLERANCE = 1e-5

async function runModels(backend: 'torch' | 'tensorflow', ...args: string[]): Promise<string> {
  const env = { ...process.env, KERAS_BACKEND: backend, KERAS_HOME: folder }
  const interpreter = backend === 'torch' ? python : tensorflow.path
  return (await promisify(execFile)(interpreter, [fixture('models.py').pathname, ...args], { env })).stdout
}

t.setTimeout(1_800_000)
t.before(async () => {
  if (skip) return
  await runModels('torch', 'save', folder)
  mkdirSync(at('old'))
  await runPython(tensorflow.path, fixture('from_keras_2.py'), [at('old')])
})

t.test('optimizers, losses, layers and files of Keras 2 train as in Keras, or are refused', { skip }, async t => {
  const report = await runPython(python, fixture('cases.py'), [at('old')]).catch(error => `${error.stdout}${error.stderr}`)
  t.match(report, /^Ran [1-9]\d* tests[\s\S]*^OK$/m)
})

t.test('runs match model.fit, and their results can be used', { skip }, async t => {
  const node = await startEmbedded({ trainers: 1, device: 'cpu', python })
  t.teardown(() => node.close())
  const settings = (name: string) => ({ node, model: at(`${name}.keras`), data: at(`${name}.npz`), out: at(name), batch: 16, seed: 1 })
  await train({ ...settings('cnn'), epochs: 3 })
  // The optimizer's state and the position in its schedule must survive a resume.
  await train({ ...settings('lstm'), epochs: 1 })
  await train({ node, resume: at('lstm'), epochs: 3 })
  await train({ ...settings('mlp'), epochs: 3, loss: 'softmax-ce', optimizer: 'sgd', momentum: 0.5, lr: 0.05 })

  const order = [0, 1, 2].flatMap(epoch => Array.from(sampleOrder(64, 1, epoch)))
  const expected = JSON.parse(await runModels('torch', 'fit', folder, JSON.stringify({ cnn: order, lstm: order, mlp: order })))
  for (const name of ['cnn', 'lstm', 'mlp']) {
    const { difference, smallestChange } = expected[name]
    t.comment(`${name}: the weights differ by ${difference}`)
    t.ok(difference < TOLERANCE && smallestChange > 100 * TOLERANCE, `all weights of the ${name} have changed as in model.fit`)
  }

  await t.test('test, predict, features and serve compute what Keras does', async t => {
    const { loss } = await test(at('cnn'), { node })
    t.ok(Math.abs(loss! - expected.cnn.loss) < TOLERANCE, 'the loss includes the penalty, as that of model.evaluate does')
    await predict(at('mlp'), { node, out: at('mlp.jsonl') })
    const scores = jsonLines(readFileSync(at('mlp.jsonl'), 'utf8')).flatMap(row => row.scores)
    t.ok(distance(scores, expected.mlp.probabilities.flat()) < TOLERANCE)
    await features(at('lstm'), { node, layers: ['memory'], out: at('lstm.jsonl') })
    t.equal(jsonLines(readFileSync(at('lstm.jsonl'), 'utf8'))[0].memory.length, 8)

    const server = await serveModel(node, at('lstm'), { port: 0, replicas: 1 })
    t.teardown(() => server.stop())
    const headers = { authorization: `Bearer ${server.token}`, 'content-type': 'application/json' }
    const url = `${server.url}/v2/models/${server.name}`
    const { inputs } = (await (await fetch(url, { headers })).json()) as any
    const body = JSON.stringify({ inputs: [{ ...inputs[0], shape: [1, 4, 2], data: expected.lstm.firstInput }] })
    const { outputs } = (await (await fetch(`${url}/infer`, { headers, method: 'POST', body })).json()) as any
    const powers: number[] = outputs[0].data.map(Math.exp)
    const probabilities = powers.map(power => power / powers.reduce((a, b) => a + b))
    t.ok(distance(probabilities, expected.lstm.probabilities[0]) < TOLERANCE, 'the served scores are the logits')
    await t.rejects(exportRun(at('cnn'), { out: at('cnn.onnx') }), /is a Keras run.*model\.export\(/)
  })

  await t.test('TensorFlow loads the results, and their ONNX exports train or are refused with an alternative', async t => {
    const outputs = JSON.parse((await runModels('tensorflow', 'export', folder)).trim().split('\n').at(-1)!)
    for (const name of ['cnn', 'lstm', 'mlp']) t.ok(distance(outputs[name].flat(), expected[name].probabilities.flat()) < TOLERANCE, name)
    const run = async (file: string) => {
      const [losses, warnings]: [number[], string[]] = [[], []]
      const onProgress = (event: JobEvent) => void (event.type === 'metrics' && losses.push(event.loss))
      const files = { model: at(`${file}.onnx`), data: at(`${file.split('-')[0]}.npz`), out: at(file) }
      await train({ node, ...files, batch: 64, epochs: 5, lr: 0.02, logEvery: 1, onProgress, onWarning: text => warnings.push(text) })
      t.ok(losses.at(-1)! < losses[0]!, `${file} learns`)
      t.match(warnings.join('\n'), /tf2onnx removes dropout/)
    }
    for (const file of ['mlp-keras', 'lstm-keras', 'lstm-tf2onnx', 'cnn-tf2onnx']) await run(file)
    await t.rejects(run('cnn-keras'), /with the channels first; convert the model with tf2onnx's --inputs-as-nchw/)
  })
})

t.test('a job on two nodes survives the kill of one', { skip }, async t => {
  const cluster = await Cluster.create(t, { batchMs: 200 })
  const flags = ['--python', python]
  const [a, b] = [await cluster.join('a', flags), await cluster.join('b', flags)]
  // This node only votes, so that a majority remains.
  await cluster.join('c', [...flags, '--cpus', '0'])
  await cluster.members(2)
  const job = spec({ model: at('cnn.keras'), data: at('cnn.npz'), compiled: ['loss', 'optimizer', 'lr'], epochs: 12, logEvery: 1 })
  const submitted = await a.client.submit({ ...job, trainers: { min: 1, max: 2 } })
  const watch = new Watch(a.client, submitted.job)
  await until('a generation of two', () => watch.generations().at(-1) === 2, 240_000)
  const step = watch.step()
  await until('steps with two trainers', () => watch.step() >= step + 3)
  await b.kill()
  await until('a generation of one', () => watch.generations().at(-1) === 1, 120_000)
  await watch.over
  const status = await a.client.job(submitted.job)
  t.equal(status.state, 'done', status.message)
  t.same([...watch.epochs().values()], Array(12).fill({ committed: 64, duplicated: 0 }))
  t.ok(status.accuracy! > 0.8, `the accuracy is ${status.accuracy}`)
  t.ok((await a.client.files(submitted.job)).some(({ name }) => name === 'model.keras'))
})

t.test('a file or a flag that cannot work gets one line and exit code 2', { skip }, async t => {
  writeFileSync(at('damaged.keras'), readFileSync(at('cnn.keras')).subarray(0, 1000))
  // This interpreter has PyTorch, and sees no other package.
  mkdirSync(at('site/torch'), { recursive: true })
  for (const name of ['__init__', 'version']) writeFileSync(at(`site/torch/${name}.py`), '')
  writeFileSync(at('bare'), `#!/bin/sh\nPYTHONPATH='${at('site')}' exec '${python}' -S "$@"\n`, { mode: 0o755 })
  const cases: [string[], RegExp][] = [
    [['old/lambda.h5'], /lambda\.h5 contains a Lambda layer, which is not loaded in safe mode/],
    [['damaged.keras'], /damaged\.keras is damaged/],
    [['missing.keras'], /missing\.keras cannot be read: there is no such file/],
    [['old/saved_model'], /saved_model is a TensorFlow SavedModel/],
    [['old/hard.h5', '--loss', 'mse'], /hard\.h5 uses the hard_sigmoid of Keras 2/],
    [['mlp.keras'], /mlp\.keras was not compiled with a loss; pass --loss/],
    [['cnn.keras', '--python', at('bare')], /needs Keras, which .* does not have/]
  ]
  for (const [flags, message] of cases) {
    const args = [launcher, 'train', '--embedded', '--data', 'mlp.npz', '--python', python, '--model', ...flags]
    const { code, stderr } = await promisify(execFile)(process.execPath, args, { cwd: folder }).catch(error => error)
    t.match({ code, lines: stderr.trim().split('\n') }, { code: 2, lines: { length: 1, 0: message } })
  }
})

t.test('the commands of the guide work as they are written', { skip }, async t => {
  const cwd = at('guide')
  mkdirSync(cwd, { recursive: true })
  const blocks = blocksOf('docs/train/keras.md').filter(block => block.tested)
  for (const { file, code } of blocks) if (file !== undefined) writeFileSync(join(cwd, file), code)
  const commands = blocks.flatMap(({ language, code }) => (language === 'sh' ? code : []))
  const programs = `mesh() { "${process.execPath}" "${launcher}" "$@" --json; }; python() { command "${python}" "$@"; }`
  const script = `set -e; ${programs}\n${commands.join('')}`
  const env = { ...process.env, XDG_STATE_HOME: cwd, KERAS_HOME: cwd, GRADMESH_OWN_PYTHON: python }
  const { stdout } = await promisify(execFile)('bash', ['-c', script], { cwd, env, maxBuffer: 2 ** 26 })
  const { accuracy } = jsonLines(stdout.replace(/^[^{].*\n/gm, '')).find(record => record.type === 'test')
  t.ok(accuracy > 0.8, `the accuracy is ${accuracy}`)
  t.match(stdout, /^Model: "sequential"/m, 'Keras has loaded the result')
  t.ok(existsSync(join(cwd, 'runs/adamw/model.keras')))
})
