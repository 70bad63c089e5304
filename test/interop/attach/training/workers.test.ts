// With --worker node, the trainers of a node train a script or a model's file as one worker.
import { readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, until, Watch } from '../../../processes/cluster.ts'
import { killTrainer, reportingTrainers } from '../../../processes/workers.ts'
import { distance, errorOfLine, mesh, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const TIMEOUT_MS = 400_000
const options = { skip, timeout: 8 * TIMEOUT_MS }
t.setTimeout(options.timeout)

const DILOCO = '--strategy diloco --strategy-option h=3 --strategy-option outer-momentum=0.5 --trainers 4'
const ON_NODE_A = '--trainers 2 --where name=a'

t.test('two nodes of two trainers', { ...options }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  const start = (name: string) => {
    const machine = { address: '127.0.0.1', enter: [], env: { GRADMESH_TEST_FOLDER: cluster.folder, GRADMESH_TEST_NODE: name } }
    return cluster.join(name, ['--python', python, '--cpus', '2', '--label', `name=${name}`], machine)
  }
  const [a, b] = [await start('a'), await start('b')]
  await cluster.members(2)
  const submit = async (flags: string, ...args: string[]) => {
    const common = ['train', '--node', at('a'), '--json', '--detach', '--log-every', '1']
    const { output } = await mesh(cluster, [...common, ...flags.split(' '), ...(args.length > 0 ? ['--', ...args] : [])])
    const job = /"job":"(\w+)"/.exec(output)?.[1]
    if (job === undefined) throw new Error(output)
    return { job, watch: new Watch(a.client, job) }
  }
  const fetch = async ({ job, watch }: { job: string; watch: Watch }) => {
    await watch.over
    const { state, message } = await a.client.job(job)
    if (state !== 'done') throw new Error(message)
    await mesh(cluster, ['fetch', '--node', at('a'), job, '--out', at(job)])
    return at(job)
  }
  const plain = (...args: string[]) => runAlone(python, at(args.join('')), [script('workers.py'), '--plain', ...args])
  const moreSteps = (watch: Watch, count: number, from = watch.step()) =>
    until(`${count} more steps`, () => watch.step() >= from + count, TIMEOUT_MS)
  const countsOf = (watch: Watch) => [...new Set([...watch.epochs().values()].map(epoch => epoch.committed))]
  const logOf = (watch: Watch) => watch.events.flatMap(e => (e.type === 'log' ? e.message : [])).join('\n')

  await t.test("under DiLoCo they equal two workers with a doubled batch, and a script's sums cover its node", { ...options }, async t => {
    const expected = await plain('2', '--centered')
    for (const exchange of ['host', 'device']) {
      const run = await submit(`${script('workers.py')} --worker node ${DILOCO} --exchange ${exchange}`, '--centered')
      const difference = distance(await fetch(run), expected)
      t.ok(difference < 1e-5, `on the ${exchange}, the difference is ${difference}`)
      t.same(countsOf(run.watch), [111])
      t.equal(/^2 trainers sum their gradients through gloo$/m.test(logOf(run.watch)), exchange === 'device')
    }
  })

  await t.test('under gossip, one node equals a plain AdamW loop although its follower is killed', { ...options }, async t => {
    writeFileSync(at('slow'), '')
    const run = await submit(`${script('workers.py')} --worker node --strategy gossip ${ON_NODE_A}`, '--slow-while', at('slow'))
    await moreSteps(run.watch, 3)
    await killTrainer(a, trainer => !reportingTrainers(run.watch).includes(trainer))
    await until('the follower to return', () => run.watch.generations().length > 1 && run.watch.generations().at(-1) === 2, TIMEOUT_MS)
    await moreSteps(run.watch, 2)
    rmSync(at('slow'))
    const difference = distance(await fetch(run), await plain('1'))
    t.ok(difference < 1e-5, `the difference is ${difference}`)
    t.same([countsOf(run.watch), reportingTrainers(run.watch).length], [[111], 1])
  })

  const slowLine = ['--epochs', '30', '--slow-while', at('slow')]
  await t.test("under async-diloco, a follower replaces its leader and goes on with the leader's scheduler", { ...options }, async t => {
    writeFileSync(at('slow'), '')
    const flags = '--strategy async-diloco --strategy-option h=2 --strategy-option outer-momentum=0.3 --trainers 4'
    const run = await submit(`${script('one_cycle.py')} --worker node ${flags}`, ...slowLine)
    await moreSteps(run.watch, 5)
    const leaders = reportingTrainers(run.watch)
    const [follower] = await killTrainer(b, trainer => leaders.includes(trainer))
    await until('the follower to lead', () => reportingTrainers(run.watch).includes(follower), TIMEOUT_MS)
    const starts = () => logOf(run.watch).match(/starting with the scheduler/g)!.length
    await until('the killed trainer to return', () => run.watch.generations().at(-1) === 4 && starts() > 4, TIMEOUT_MS)
    rmSync(at('slow'))
    const error = errorOfLine(await fetch(run))
    t.ok(error < 0.01, `the error is ${error}`)
    t.same([countsOf(run.watch), reportingTrainers(run.watch).length], [[120], 3])
    t.equal(starts(), 5, 'only the killed trainer has started its script again')
  })

  await t.test('a follower that has no other node to join starts the job again', { ...options }, async t => {
    writeFileSync(at('slow'), '')
    const run = await submit(`${script('one_cycle.py')} --worker node --strategy gossip ${ON_NODE_A}`, '--slow-while', at('slow'))
    await moreSteps(run.watch, 3)
    await killTrainer(a, trainer => reportingTrainers(run.watch).includes(trainer))
    rmSync(at('slow'))
    const error = errorOfLine(await fetch(run))
    t.ok(error < 0.01, `the error is ${error}`)
    t.same(countsOf(run.watch), [120])
  })

  await t.test('under DiLoCo, a script survives the loss of a leader', { ...options }, async t => {
    writeFileSync(at('slow'), '')
    const run = await submit(`${script('one_cycle.py')} --worker node ${DILOCO} --exchange device`, ...slowLine)
    await moreSteps(run.watch, 4)
    await killTrainer(b, (_, index) => index === 0)
    await until('the trainer to return', () => run.watch.generations().length > 1 && run.watch.generations().at(-1) === 4, TIMEOUT_MS)
    rmSync(at('slow'))
    const error = errorOfLine(await fetch(run))
    t.ok(error < 0.01, `the error is ${error}`)
    t.same(countsOf(run.watch), [120])
  })

  await t.test("under gossip, a model's file on one node equals one trainer with a doubled batch", { ...options }, async t => {
    const model = `--model ${script('../pytorch-engine/paced.py')}:without_mean --data python:train_dataset`
    const flags = `${model} --strategy gossip --optimizer adamw --lr 0.003 --epochs 3`
    const weights = async (more: string) => {
      const file = readFileSync(join(await fetch(await submit(`${flags} ${more}`)), 'model.safetensors'))
      return new Float32Array(Uint8Array.from(file.subarray(8 + file.readUInt32LE(0))).buffer)
    }
    const [actual, expected] = [await weights(`--worker node --batch 4 ${ON_NODE_A}`), await weights('--batch 8 --trainers 1')]
    const difference = Math.max(...expected.map((value, i) => Math.abs(value - actual[i])))
    t.ok(difference < 1e-5, `the difference is ${difference}`)
  })
})
