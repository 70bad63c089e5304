// runs long
import { existsSync, mkdirSync, readdirSync, readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { GradmeshError, InvalidParametersError, MalformedError } from '../../common/index.ts'
import { jobSpec } from '../../library/job-spec.ts'
import { embedder, type FakeInit, goodFiles, goodRun } from './fake-node.ts'
import { TestWorld } from './world.ts'

const flags = ['--model', 'lenet', '--data', 'digits', '--epochs', '1', '--trainers', '2']

function world(t: Test, terminal = {}): TestWorld {
  const world = new TestWorld(terminal)
  t.teardown(() => world.close())
  return world
}

function embedded(world: TestWorld, init: Omit<FakeInit, 'stateDir'> = { events: goodRun(), files: goodFiles }) {
  const { started, startEmbedded } = embedder(world.folder, init)
  world.startEmbedded = startEmbedded
  return started
}

t.test('with no node running, a job trains in an embedded mesh and leaves its results', async t => {
  const w = world(t)
  const started = embedded(w)
  t.equal(await w.mesh('train', ...flags, '--out', 'out', '--lr', '0.02', '--batch', '16'), 0)
  t.equal(w.stderr.text, '')
  t.match(started[0]?.options, { trainers: 2 })
  t.match(started[0]?.node.submitted, [{ model: 'lenet', data: 'digits', trainers: 2, epochs: 1, lr: 0.02, batch: 16 }])
  t.same(w.stdout.lines.slice(-3), ['done', 'test accuracy 98.12 %', `model ${join(w.folder, 'out', 'model.onnx')}`])
  t.same(readdirSync(join(w.folder, 'out')).sort(), [
    '.gitignore',
    'checkpoints',
    'config.json',
    'metrics.jsonl',
    'model.onnx',
    'tensorboard'
  ])
  t.equal(started[0]?.node.calls.at(-1), 'close')
  t.same(readdirSync(join(w.folder, 'gradmesh')), ['fake'], 'and its control socket is gone')
})

t.test('metrics that a full disk does not take are told of once, and the job goes on', { skip: !existsSync('/dev/full') }, async t => {
  const w = world(t)
  embedded(w)
  t.equal(await w.mesh('train', ...flags, '--out', 'out'), 0)
  const metrics = join(w.folder, 'out', 'metrics.jsonl')
  rmSync(metrics)
  symlinkSync('/dev/full', metrics)
  t.equal(await w.mesh('train', '--resume', 'out', '--epochs', '2'), 0)
  t.equal(w.stderr.text.match(/metrics are missing from now on: .*ENOSPC/g)?.length, 1)
})

t.test('files that --out does not take at the end are kept, and it is said where', async t => {
  const w = world(t)
  const started = embedded(w)
  mkdirSync(join(w.folder, 'out', 'model.onnx'), { recursive: true })
  t.equal(await w.mesh('train', ...flags, '--out', 'out'), 1)
  t.match(w.stderr.text, `they are kept in ${join(w.folder, 'gradmesh', 'job-1')}`)
  t.same(started[0]?.node.calls.slice(-2), ['keep job-1', 'close'])
})

t.test('without --out the folder is named after the job and the time', async t => {
  const w = world(t)
  embedded(w)
  t.equal(await w.mesh('train', ...flags, '--json'), 0)
  const out = join(w.folder, 'runs', 'lenet-digits-20260131-235958')
  const records = w.stdout.records
  t.same(records[0], { type: 'submitted', job: 'job-1', out })
  t.same(records.slice(1, -1), goodRun())
  t.same(records.at(-1), { type: 'result', job: 'job-1', state: 'done', accuracy: 0.9812, step: 4, out, model: join(out, 'model.onnx') })
})

t.test('a described model says how it is trained, and flags go before it', async t => {
  const w = world(t)
  const started = embedded(w)
  const text = `
layers: [{type: innerProduct, outputs: classes}]
seed: 4
training: {updater: {type: sgd, lr: 0.5, form: caffe}, schedule: {policy: step, gamma: 0.5, stepSize: 20}, l2: 0.25, batch: 20, epochs: 7}
`
  writeFileSync(join(w.folder, 'net.yaml'), text)
  t.equal(await w.mesh('train', '--model', 'net.yaml', '--data', 'digits', '--epochs', '1', '--out', 'out', '--momentum', '0.5'), 0)
  t.match(started[0]?.node.submitted, [
    {
      model: join(w.folder, 'net.yaml'),
      ...{ seed: 4, epochs: 1, lr: 0.5, batch: 20, optimizer: { name: 'sgd', momentum: 0.5, form: 'caffe', weightDecay: 0.25 } },
      schedule: { policy: 'step', gamma: 0.5, stepSize: 20 }
    }
  ])
  writeFileSync(join(w.folder, 'net.yaml'), text.replace('outputs', 'output'))
  t.equal(await w.mesh('train', '--model', 'net.yaml', '--data', 'digits'), 2)
  t.match(w.stderr.text, /net\.yaml:2:31: layers\[0\] \(innerProduct\) has no field 'output'; did you mean 'outputs'\?/)
})

t.test('a net of Caffe’s is trained on the databases that it names, unless other data is named', async t => {
  const w = world(t)
  const started = embedded(w)
  const data = (phase: string) => `layer { name: "data" type: "Data" top: "data" top: "label" include { phase: ${phase} }
    data_param { source: "examples/small/${phase}_lmdb" batch_size: 8 backend: LMDB } }`
  const rest = `layer { name: "ip" type: "InnerProduct" bottom: "data" top: "ip" inner_product_param { num_output: 3 } }
    layer { name: "loss" type: "SoftmaxWithLoss" bottom: "ip" bottom: "label" top: "loss" }`
  const folder = join(w.folder, 'examples', 'small')
  for (const phase of ['TRAIN', 'TEST']) mkdirSync(join(folder, `${phase}_lmdb`), { recursive: true })
  writeFileSync(join(folder, 'net.prototxt'), data('TRAIN') + data('TEST') + rest)
  writeFileSync(join(folder, 'solver.prototxt'), 'net: "examples/small/net.prototxt" base_lr: 1 max_iter: 9 lr_policy: "fixed"')
  writeFileSync(join(folder, 'TRAIN_lmdb', 'data.mdb'), '')
  const train = (...more: string[]) => w.mesh('train', '--solver', join(folder, 'solver.prototxt'), ...more)
  t.equal(await train(), 2)
  t.match(w.stderr.lines, [/solver\.prototxt: the source 'examples\/small\/TEST_lmdb' was not found.* --data /])
  w.stderr.text = ''
  writeFileSync(join(folder, 'TEST_lmdb', 'data.mdb'), '')
  t.equal(await train('--out', 'a'), 0, w.stderr.text)
  t.equal(w.stderr.text, '', 'nothing is replaced')
  t.equal(await train('--out', 'b', '--data', 'digits'), 0, w.stderr.text)
  t.match(w.stderr.lines, [/source 'examples\/small\/TRAIN_lmdb': the data of --data takes its place/])
  t.strictSame(
    started.map(({ node }) => node.submitted[0]?.data),
    [`lmdb:${join(folder, 'TRAIN_lmdb')},${join(folder, 'TEST_lmdb')}`, 'digits']
  )
})

t.test('the accuracy that was asked for is held to', async t => {
  const low = world(t)
  embedded(low, { events: goodRun({ accuracy: 0.969 }), files: goodFiles })
  t.equal(await low.mesh('train', ...flags, '--min-accuracy', '0.97'), 1)
  t.match(low.stderr.text, /96.90 % is below --min-accuracy 97.00 %/)
  const high = world(t)
  embedded(high)
  t.equal(await high.mesh('train', ...flags, '--min-accuracy', '0.97'), 0)
})

t.test('with a node running, the job is handed to it and outlives the command', async t => {
  const w = world(t)
  const node = await w.node('node', { events: goodRun(), files: goodFiles })
  node.submitWarnings = ['with 2 nodes, the loss of one pauses the job']
  t.equal(await w.mesh('train', ...flags, '--out', 'out'), 0)
  t.equal(node.submitted.length, 1)
  t.notMatch(node.calls, ['close'])
  t.equal(w.stdout.lines[0], "submitting the job to this machine's node")
  t.equal(w.stderr.text, 'warning: with 2 nodes, the loss of one pauses the job\n')
  t.ok(existsSync(join(w.folder, 'out', 'model.onnx')))
})

t.test('--detach hands the job in and ends', async t => {
  const w = world(t)
  const node = await w.node('node', { events: goodRun().slice(0, 4) })
  t.equal(await w.mesh('train', ...flags, '--detach'), 0)
  t.equal(node.submitted.length, 1)
  t.same(w.stdout.lines.at(-1), 'job job-1 has begun; follow it: npx mesh logs job-1')
  t.equal(await w.mesh('train', ...flags, '--detach', '--node', 'node'), 0)
  t.same(w.stdout.lines.at(-1), 'job job-1 has begun; follow it: npx mesh logs job-1 --node node')
  t.same(readdirSync(w.folder), ['gradmesh'], 'no folder is made')
  t.equal(await world(t).mesh('train', ...flags, '--detach'), 2)
  t.equal(await w.mesh('train', ...flags, '--detach', '--out', 'x'), 2)
})

t.test('a node inside another mesh train is not handed jobs, unless it is named', async t => {
  const w = world(t)
  const other = await w.node('embedded-0000-1', { events: goodRun(), files: goodFiles })
  const { started, startEmbedded } = embedder(join(w.folder, 'own'), { events: goodRun(), files: goodFiles })
  w.startEmbedded = startEmbedded
  t.equal(await w.mesh('train', ...flags, '--out', 'a'), 0)
  t.equal(other.submitted.length, 0)
  t.equal(started.length, 1)
  t.equal(await w.mesh('train', ...flags, '--out', 'b', '--node', 'embedded-0000-1'), 0)
  t.equal(other.submitted.length, 1)
})

t.test('an embedded mesh is told what the job can do with, since that depends on its devices', async t => {
  const w = world(t)
  const started = embedded(w)
  t.equal(await w.mesh('train', ...flags, '--out', 'out', '--trainers', '1..1000'), 0)
  t.match(started[0]?.options, { trainers: { min: 1, max: 1000 } })
  t.equal(await w.mesh('train', ...flags.slice(0, -2), '--out', 'all'), 0)
  t.match(started[1]?.options, { trainers: 'all' })
})

t.test('Ctrl-C in an embedded mesh makes a checkpoint, says how to go on and exits 130', async t => {
  const w = world(t)
  const files = [
    { name: 'checkpoints/000020/manifest.json', text: '{}' },
    { name: 'checkpoints/000020/model.safetensors', text: 'w' }
  ]
  const started = embedded(w, { events: goodRun().slice(0, 6), files })
  const done = w.mesh('train', ...flags, '--out', 'my run')
  await w.stdout.shows('step 1')
  w.interrupt()
  t.equal(await done, 130)
  t.same(
    started[0]?.node.calls.filter(call => !call.startsWith('file')),
    ['stop', 'close']
  )
  t.match(w.stdout.text, /stopping with a checkpoint; Ctrl-C again stops at once/)
  t.equal(w.stdout.lines.at(-1), `resume with: npx mesh train --resume '${join(w.folder, 'my run')}'`)

  const again = embedded(w, { events: goodRun(), files: goodFiles })
  t.equal(await w.mesh('train', '--resume', 'my run', '--epochs', '2'), 0)
  t.match(again[0]?.node.submitted, [{ model: 'lenet', epochs: 2, trainers: 2, resume: join(w.folder, 'my run', 'checkpoints', '000020') }])
  t.ok(existsSync(join(w.folder, 'my run', 'model.onnx')))
  t.match(w.stdout.text, `resuming from checkpoint ${join(w.folder, 'my run', 'checkpoints', '000020')}\n`)
})

t.test('a second Ctrl-C ends at once, whatever is waited for', async t => {
  const w = world(t)
  const started = embedded(w, { events: goodRun().slice(0, 6) })
  const done = w.mesh('train', ...flags, '--out', 'out')
  await w.stdout.shows('step 1')
  const node = started[0]?.node
  if (node === undefined) throw new Error('no node was started')
  node.stop = () => new Promise(() => {})
  w.interrupt()
  w.interrupt()
  t.equal(await done, 130)
})

t.test('Ctrl-C before the job has begun ends without a trace', async t => {
  const w = world(t)
  w.startEmbedded = ({ signal }) => new Promise((_, reject) => signal?.addEventListener('abort', () => reject(signal.reason)))
  const done = w.mesh('train', ...flags, '--out', 'out')
  while (!existsSync(join(w.folder, 'out'))) await new Promise(setImmediate)
  w.interrupt()
  t.equal(await done, 130)
  t.equal(existsSync(join(w.folder, 'out')), false)
})

t.test('a checkpoint that fails after Ctrl-C is told, and nothing hangs', async t => {
  const w = world(t)
  const started = embedded(w, { events: goodRun().slice(0, 6) })
  const done = w.mesh('train', ...flags, '--out', 'out')
  await w.stdout.shows('step 1')
  if (started[0]) started[0].node.stopFailure = new GradmeshError('the disk is full')
  w.interrupt()
  t.equal(await done, 130)
  t.match(w.stderr.text, /the disk is full/)
})

t.test('Ctrl-C with a node running stops the following only', async t => {
  const w = world(t)
  const files = [{ name: 'checkpoints/000020/manifest.json', text: '{"step":20}' }]
  const node = await w.node('node', { events: goodRun().slice(0, 6), files })
  const done = w.mesh('train', ...flags, '--out', 'out')
  await w.stdout.shows('step 1')
  w.interrupt()
  t.equal(await done, 130)
  t.same(node.calls, [])
  t.match(w.stdout.text, /the job continues. Follow it: npx mesh logs job-1/)

  const checkpoint = join(w.folder, 'out', 'checkpoints', '000004')
  mkdirSync(checkpoint, { recursive: true })
  writeFileSync(join(checkpoint, 'manifest.json'), '{}')
  t.equal(await w.mesh('train', '--resume', 'out'), 2, 'and its folder is not resumed meanwhile')
  t.match(w.stderr.lines, [/is still running; follow it: npx mesh logs job-1; .*npx mesh stop job-1$/])
  t.equal(node.submitted.length, 1)

  await node.stop('job-1')
  await w.mesh('train', '--resume', 'out')
  t.match(node.submitted[1], { resume: join(w.folder, 'out', 'checkpoints', '000020') }, 'what it wrote after that counts')
})

t.test('when the node that is followed dies, another one that knows the job is followed, and nothing is told twice', async t => {
  const w = world(t)
  await w.node('node', { events: goodRun().slice(0, 7) })
  await w.node('node-1', { job: 'of another mesh' })
  const rest = goodRun().slice(4)
  const second = await w.node('node-2', { events: [...rest.slice(0, 1), ...goodRun().slice(0, 4), ...rest.slice(1)], files: goodFiles })
  await second.submit(jobSpec({ model: 'lenet', data: 'digits' }, w.folder))
  const done = w.mesh('train', ...flags, '--out', 'out')
  await w.stdout.shows('step 1')
  await w.kill('node')
  t.equal(await done, 0)
  t.equal(w.stderr.text, 'warning: the node that was followed is gone; following through node node-2\n')
  const lines = readFileSync(join(w.folder, 'out', 'metrics.jsonl'), 'utf8')
    .trim()
    .split('\n')
  t.same(
    lines.map(line => JSON.parse(line)),
    goodRun()
  )
  t.ok(existsSync(join(w.folder, 'out', 'model.onnx')))

  const alone = world(t)
  await alone.node('node', { events: goodRun().slice(0, 7) })
  const followed = alone.mesh('train', ...flags)
  await alone.stdout.shows('step 1')
  await alone.kill('node')
  t.equal(await followed, 1)
  t.match(
    alone.stderr.text,
    /^error: the node that was followed is gone; the job continues on the other nodes, or when that node restarts: mesh logs job-1/
  )
  t.match(alone.stderr.text, 'mesh fetch job-1 --out runs/job-1 gets its results')
})

t.test('in a terminal, the command waits for its only node', async t => {
  const waiting = async (t: Test) => {
    const w = world(t, { isTTY: true })
    await w.node('node', { events: goodRun().slice(0, 7) })
    const exit = w.mesh('train', ...flags, '--out', 'out')
    await w.stdout.shows('\r')
    await w.kill('node')
    await w.stderr.shows('waiting up to 10 minutes')
    return { w, exit }
  }

  await t.test('and completes the run folder after a restart', async t => {
    const { w, exit } = await waiting(t)
    const restarted = await w.node('node', { events: goodRun(), files: goodFiles })
    await restarted.submit(jobSpec({ model: 'lenet', data: 'digits' }, w.folder))
    t.equal(await exit, 0)
    const recorded = readFileSync(join(w.folder, 'out', 'metrics.jsonl'), 'utf8')
    t.same(JSON.parse(`[${recorded.trim().replaceAll('\n', ',')}]`), goodRun())
    t.ok(existsSync(join(w.folder, 'out', 'model.onnx')))
  })

  await t.test('until Ctrl-C', async t => {
    const { w, exit } = await waiting(t)
    w.interrupt()
    t.equal(await exit, 130)
    t.match(w.stdout.text, `mesh fetch job-1 --out ${join(w.folder, 'out')}`)
    t.notMatch(w.stderr.text, 'error')
  })

  await t.test('for ten minutes, and does not take a node of another mesh for it', async t => {
    const { w, exit } = await waiting(t)
    await w.node('node', { job: 'of another mesh' })
    w.time += 600_000
    t.equal(await exit, 1)
    t.match(w.stderr.text, 'mesh fetch job-1 --out runs/job-1 gets its results')
  })
})

t.test('a job that fails or is stopped by another exits 1', async t => {
  const failed = world(t)
  embedded(failed, { events: [...goodRun().slice(0, 6), { type: 'state', job: 'job-1', state: 'failed', message: 'loss is not finite' }] })
  t.equal(await failed.mesh('train', ...flags), 1)
  t.equal(failed.stderr.text, 'error: job job-1 failed: loss is not finite\n')
  t.notMatch(failed.stdout.text, /not finite/, 'the reason is printed once')
  const stopped = world(t)
  embedded(stopped, { events: [...goodRun().slice(0, 6), { type: 'state', job: 'job-1', state: 'stopped' }] })
  t.equal(await stopped.mesh('train', ...flags), 1)
})

t.test('on a terminal there is a live line, and the lines that matter stand above it', async t => {
  const w = world(t, { isTTY: true, columns: 200 })
  embedded(w)
  t.equal(await w.mesh('train', ...flags), 0)
  t.ok(w.stdout.text.includes('\r\u001b[2Kepoch 1/1'))
  t.match(w.stdout.text, /epoch 1: 1,000 samples committed\n/)
  t.notMatch(w.stdout.text, /checkpoint at step 4/)
})

t.test('a wrong flag or value is one line and exit 2, before anything is started', async t => {
  const cases: [string[], RegExp][] = [
    [['--model', 'resnet9000', '--data', 'digits'], /there is no model 'resnet9000'; choose one of lenet/],
    [['--data', 'digits'], /--model is missing/],
    [['--model', 'lenet'], /--data is missing/],
    [[...flags, '--lr', '0'], /--lr takes a number above 0/],
    [[...flags, '--lr', 'nan'], /--lr takes/],
    [[...flags, '--epochs', '0'], /--epochs takes a whole number from 1/],
    [[...flags, '--epochs', '1.5'], /--epochs takes/],
    [[...flags, '--batch', '-3'], /--batch takes/],
    [[...flags, '--batch', '8', '--global-batch', '16'], /give one of the two/],
    [[...flags, '--trainers', 'many'], /--trainers takes/],
    [[...flags, '--trainers', '1500'], /--trainers 1500: one machine has at most 1024/],
    [[...flags, '--trainers', '4..2'], /--trainers takes the smaller number first/],
    [[...flags, '--where', 'gpu'], /--where takes key=value/],
    [[...flags, '--priority', '10'], /--priority takes a whole number from 0 to 9/],
    [[...flags, '--slice', '1'], /--slice takes a time/],
    [[...flags, '--momentum', '1'], /--momentum takes/],
    [[...flags, '--min-accuracy', '97'], /--min-accuracy takes a number at least 0, at most 1/],
    [[...flags, '--on-split', 'panic'], /--on-split takes one of wait, continue, auto/],
    [[...flags, '--embedded', '--detach'], /--embedded/],
    [[...flags, '--out', 'file/below'], /cannot be written/],
    [[...flags, '--out', 'taken'], /holds another run/],
    [['--resume', 'nowhere'], /is not a run folder/],
    [['--resume', 'taken', '--out', 'other'], /omit --out/],
    [[...flags, '--node', 'nobody'], /no node called 'nobody'/],
    [[...flags, '--frobnicate'], /unknown option '--frobnicate'/],
    [['train.py', '--dropout', '0.1'], /unknown option '--dropout'; put a script's own arguments after --/],
    [['train.ipynb'], /train.ipynb is a notebook.*gradmesh\.spread\(\)/],
    [['--model', 'net.ipynb', '--data', 'x'], /net.ipynb is a notebook/],
    [[...flags, 'stray'], /unexpected argument 'stray'/]
  ]
  for (const [args, message] of cases) {
    const w = world(t)
    writeFileSync(join(w.folder, 'file'), '')
    mkdirSync(join(w.folder, 'taken'))
    writeFileSync(join(w.folder, 'taken', 'config.json'), JSON.stringify({ job: 'j', spec: {} }))
    t.equal(await w.mesh('train', ...args), 2, args.join(' '))
    t.match(w.stderr.text, message)
    t.equal(w.stderr.lines.length, 1, w.stderr.text)
    t.equal(w.stdout.text, '')
    t.same(readdirSync(w.folder).sort(), ['file', 'taken'], 'nothing is left behind')
  }
})

t.test('what the node refuses is one line with its exit code, and leaves no folder', async t => {
  const refusals = [
    new InvalidParametersError('--batch 4000 is larger than the data set (1000 samples)'),
    new MalformedError('idx:/x: train-images-idx3-ubyte is cut short'),
    new InvalidParametersError('--trainers 5, but the mesh has 2 free: 3 are missing; --wait waits for them')
  ]
  for (const refusal of refusals) {
    const w = world(t)
    const node = await w.node('node')
    node.refusal = refusal
    t.equal(await w.mesh('train', ...flags, '--out', 'out', '--json'), 2)
    t.same(w.stderr.records, [{ type: 'error', name: refusal.name, message: refusal.message, retryable: false }])
    t.equal(existsSync(join(w.folder, 'out')), false)
  }
  const crash = world(t)
  const started = embedded(crash)
  crash.startEmbedded = async options => {
    const node = await embedder(crash.folder, {}).startEmbedded(options)
    node.refusal = new GradmeshError('out of luck')
    started.push({ options, node })
    return node
  }
  t.equal(await crash.mesh('train', ...flags), 1)
  t.same(started[0]?.node.calls, ['close'], 'and an embedded mesh is closed')
})

t.test('metrics are written as the events came, also those of a run that is interrupted', async t => {
  const w = world(t)
  embedded(w, { events: goodRun().slice(0, 6) })
  const done = w.mesh('train', ...flags, '--out', 'out')
  await w.stdout.shows('step 1')
  w.interrupt()
  await done
  const lines = readFileSync(join(w.folder, 'out', 'metrics.jsonl'), 'utf8')
    .trim()
    .split('\n')
  t.same(
    lines.map(line => JSON.parse(line).type),
    [
      ...goodRun()
        .slice(0, 6)
        .map(event => event.type),
      'checkpoint',
      'state'
    ]
  )
})

t.test('a misplaced flag of mesh python or of its script gets the right order', async t => {
  for (const line of ['--trainers 2 python train.py', 'python --epochs 1 train.py']) {
    const w = world(t)
    t.equal(await w.mesh(...line.split(' ')), 2, line)
    t.match(w.stderr.text, /unknown option .* between python and the script, and the script's own after it; see mesh python --help\n$/)
  }
})
