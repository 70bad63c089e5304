// starts processes
import { once } from 'node:events'
import { existsSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import t, { type Test } from 'tap'
import { InvalidParametersError } from '../../common/index.ts'
import type { JobSpec, JobStatus } from '../../node/service-types.ts'
import { divergenceMessage } from '../../training/spec/failure-message.ts'
import { until } from '../processes/cluster.ts'
import { FakeMesh } from './fake-mesh.ts'
import { Page, TestWorld } from './world.ts'

/** The best learning rate is 0.1, and longer training is better. */
function trained({ lr, epochs }: JobSpec): Partial<JobStatus> {
  const loss = (1 + Math.abs(Math.log10(lr) + 1)) / (10 * epochs)
  return { state: 'done', loss, accuracy: 1 - loss }
}

async function machine(t: Test) {
  const world = new TestWorld()
  t.teardown(() => world.close())
  const mesh = await FakeMesh.start(t, world)
  mesh.outcome = trained
  const sweep = (...flags: string[]) => {
    world.stdout = new Page()
    world.stderr = new Page()
    return world.mesh('sweep', '--model', 'mlp', '--data', 'digits', '--out', 'out', ...flags)
  }
  /** Starts a sweep whose jobs do not end, and interrupts it once it follows `jobs` of them. */
  const interrupted = async (jobs: number, ...flags: string[]) => {
    mesh.outcome = () => undefined
    const exit = sweep(...flags)
    await world.stdout.shows(`trial ${jobs}: submitted`)
    world.interrupt()
    t.equal(await exit, 130)
    mesh.outcome = trained
  }
  return { world, mesh, sweep, interrupted, rates: () => mesh.submitted.map(({ lr }) => lr) }
}

t.test('a grid runs one job per combination, and reports the table, the best flags and the best job', async t => {
  const { world, mesh, sweep } = await machine(t)
  mesh.submitWarnings = ['the same for all']
  const flags = ['--vary', 'lr=0.01,0.1', '--vary', 'strategy-option.h=2,4', '--vary', 'nesterov=false,true', '--strategy', 'local-sgd']
  t.equal(await sweep(...flags), 0, world.stderr.text)
  t.equal(mesh.submitted.length, 8)
  t.match(mesh.submitted[7], { lr: 0.1, strategyOptions: { h: 4 }, optimizer: { nesterov: true }, trainers: 1, name: /trial 8 \w{8}$/ })
  t.notOk(mesh.submitted[6].optimizer.nesterov)
  t.match(world.stdout.text, /\nTRIAL +--lr +--strategy-option.h +--nesterov +ACCURACY.*\n5 +0.1 +2 +false +96.67 %/)
  t.match(world.stdout.text, /\nflags --lr 0.1 --strategy-option h=2\njob job-5\nmodel .*model.onnx\n/)
  t.equal(world.stderr.text, 'warning: the same for all\n')
  t.match(readFileSync(join(world.folder, 'out', 'results.csv'), 'utf8'), /^trial,state,param_lr,.*\r\n5,done,0.1,2,false,1,3,,/)

  t.equal(await sweep(...flags, '--priority', '7', '--json'), 0)
  t.equal(mesh.submitted.length, 8, 'repeating the command submits nothing')
  const [{ best }] = world.stdout.records
  t.match(world.stdout.records, [{ type: 'sweep', metric: 'accuracy', failed: 0, trials: { length: 8 }, best: { trial: 5, job: 'job-5' } }])
  t.equal(readFileSync(best.model, 'utf8'), 'a model')
})

t.test('a sweep over seeds reports the mean and the deviation of each setting, and no best trial', async t => {
  const { world, mesh, sweep } = await machine(t)
  // The luckiest trial has the worse rate, and the best mean lacks a seed that has diverged.
  const accuracies: Record<number, number[]> = { 1: [0.1, 0.2, 0.9], 2: [0.5, 0.6, 0.7], 3: [0.8, 0.8] }
  mesh.outcome = ({ lr, seed }) => {
    const accuracy = accuracies[lr][seed - 1]
    return accuracy === undefined ? { state: 'failed', message: divergenceMessage(9, 'NaN') } : { state: 'done', loss: 1, accuracy }
  }
  t.equal(await sweep('--vary', 'lr=1,2,3', '--vary', 'seed=1,2,3'), 0, world.stderr.text)
  t.match(
    world.stdout.text,
    /\n2 +60.00 % +10.00 % +3\n1 +40.00 % +43.59 % +3\n3 +80.00 % +0.00 % +2 of 3\n\nflags of the best mean: --lr 2\n/
  )
  t.notMatch(world.stdout.text, /best by/)

  t.equal(await sweep('--vary', 'lr=1,2,3', '--vary', 'seed=1,2', '--trials', '2', '--json'), 0)
  t.match(world.stdout.records.at(-1), { best: null, trials: { length: 4 }, settings: [{ seeds: 2 }, { seeds: 2 }] })
})

t.test('halving continues the best trials from their checkpoints', async t => {
  const { world, mesh, sweep } = await machine(t)
  t.equal(await sweep('--vary', 'lr=0.001,0.02,0.1,5', '--epochs', '4', '--halving', '2', '--json'), 0, world.stderr.text)
  t.same(
    mesh.submitted.map(({ lr, epochs }) => `${lr}×${epochs}`),
    ['0.001×1', '0.02×1', '0.1×1', '5×1', '0.1×2', '0.02×2', '0.1×4']
  )
  const folderOf = (job: string) => world.stdout.records.find(record => record.type === 'trial' && record.job === job).out
  t.equal(mesh.submitted[4].resume, join(folderOf('job-3'), 'checkpoints', '000004'))
  t.equal(mesh.submitted[6].resume, join(folderOf('job-5'), 'checkpoints', '000004'))
  t.same(
    world.stdout.records.at(-1).trials.map(({ trial, state, epochs }: any) => `${trial} ${state} ${epochs}`),
    ['3 done 4', '2 pruned 2', '4 pruned 1', '1 pruned 1']
  )
})

t.test('the next best trial replaces a finalist that diverges', async t => {
  const { world, mesh, sweep } = await machine(t)
  mesh.outcome = spec => (spec.lr === 0.1 && spec.epochs > 1 ? { state: 'failed', message: divergenceMessage(9, 'NaN') } : trained(spec))
  const flags = ['--vary', 'lr=0.001,0.02,0.1', '--halving', '3', '--json']
  for (const _ of ['run', 'repeat']) {
    t.equal(await sweep(...flags), 0)
    t.match(world.stdout.records.at(-1), { best: { trial: 2, epochs: 3 }, trials: [{}, { state: 'pruned' }, { state: 'diverged' }] })
    t.equal(mesh.submitted.length, 5)
  }
})

t.test('an interrupted sweep collects its running jobs, and never has more jobs than devices', async t => {
  const { world, mesh, sweep, interrupted, rates } = await machine(t)
  const flags = ['--vary', 'lr=1,2,3,4,5', '--trainers', '2']
  await interrupted(2, ...flags)
  t.match(world.stderr.text, /these jobs continue on the mesh: job-1, job-2;/)
  t.equal(await sweep(...flags), 0)
  t.same([rates(), mesh.busiest, mesh.running], [[1, 2, 3, 4, 5], 2, []])
})

t.test('a job whose id the command never received is found by its name', async t => {
  for (const cancelled of [false, true]) {
    const { world, mesh, sweep, rates } = await machine(t)
    mesh.afterSubmit = signal => once(signal!, 'abort')
    const exit = sweep('--vary', 'lr=1,2')
    await until('the submission', () => mesh.submitted[0])
    world.interrupt()
    t.equal(await exit, 130)
    if (cancelled) await mesh.stop('job-1')
    mesh.afterSubmit = async () => ({})
    t.equal(await sweep('--vary', 'lr=1,2'), 0)
    t.same(rates(), cancelled ? [1, 1, 2] : [1, 2])
  }
})

t.test('a resumed sweep stops the jobs that it no longer needs, and repeats those that the mesh has forgotten', async t => {
  const { world, mesh, sweep, interrupted, rates } = await machine(t)
  await interrupted(3, '--vary', 'lr=1,2,3')
  mesh.known.delete('job-3')
  mesh.outcome = spec => (spec.lr === 1 ? undefined : trained(spec))
  t.equal(await sweep('--vary', 'lr=2,3,4'), 0)
  t.same([rates(), mesh.known.get('job-1')?.state], [[1, 2, 3, 3, 4], 'stopped'])
  t.match(world.stderr.text, /stopping job job-1 .*\n.*job-3 is no longer known/)
})

t.test('a folder is refused while another command uses it, or while it has jobs on another mesh', async t => {
  const { world, mesh, sweep } = await machine(t)
  mesh.outcome = () => undefined
  const first = sweep('--vary', 'lr=1')
  await world.stdout.shows('trial 1: submitted')
  t.equal(await sweep('--vary', 'lr=1'), 2)
  t.match(world.stderr.text, /another command is using/)
  world.interrupt()
  await first
  Object.assign(mesh, { id: 'zOther', outcome: trained })
  t.equal(await sweep('--vary', 'lr=1'), 2)
  t.match(world.stderr.text, /unfinished jobs on another mesh/)
  t.equal(mesh.submitted.length, 1)
  rmSync(join(world.folder, 'out', '.jobs'), { recursive: true })
  t.equal(await sweep('--vary', 'lr=1'), 0)
})

t.test('failed and refused trials do not stop the others, and only they are tried again', async t => {
  const { world, mesh, sweep, rates } = await machine(t)
  mesh.outcome = spec => (spec.lr === 2 ? { state: 'failed', message: 'the disk is full' } : trained(spec))
  mesh.beforeSubmit = ({ lr }) => {
    if (lr === 3) throw new InvalidParametersError('too large')
  }
  t.equal(await sweep('--vary', 'lr=1,2,3,4', '--json'), 1)
  t.match(world.stdout.records.at(-1), { failed: 2, trials: [{}, {}, { message: 'the disk is full' }, { message: 'too large' }] })
  t.equal(await sweep('--vary', 'lr=3,5'), 2, 'a refusal of the first trial is a mistake in the command')
  t.equal(world.stderr.text, 'error: too large\n')
  Object.assign(mesh, { outcome: trained, beforeSubmit() {} })
  t.equal(await sweep('--vary', 'lr=1,2,3,4'), 0)
  t.same(rates(), [1, 2, 4, 2, 3])
})

t.test('data without a test split is refused, and its job is stopped', async t => {
  const { world, mesh, sweep } = await machine(t)
  mesh.afterSubmit = async () => ({ data: { samples: { train: 10, test: 0 } } })
  t.equal(await sweep('--vary', 'lr=1,2'), 2)
  t.match(world.stderr.text, /^error: .*pass --test-data or --test-fraction\n$/)
  t.same([mesh.submitted.length, mesh.running], [1, []])
})

t.test('results of different versions of a model file are not mixed', async t => {
  const { world, mesh, sweep, rates } = await machine(t)
  const flags = ['--model', 'net.py', '--vary', 'lr=1,2', '--jobs', '1']
  writeFileSync(join(world.folder, 'net.py'), 'old')
  mesh.outcome = spec => {
    writeFileSync(join(world.folder, 'net.py'), 'newer')
    return trained(spec)
  }
  t.equal(await sweep(...flags), 2)
  t.match(world.stderr.text, /net.py has changed during the sweep/)
  mesh.outcome = trained
  t.equal(await sweep(...flags), 0)
  t.same([rates(), mesh.running], [[1, 2, 1, 2], []])
})

t.test('results from different data are not mixed', async t => {
  const { world, mesh, sweep, rates } = await machine(t)
  const write = (name: string, text: string) => writeFileSync(join(world.folder, name), text)
  for (const name of ['a.csv', 'b.csv', 'held.csv']) write(name, 'x,y\n1,0\n')
  const flags = ['--vary', 'data=a.csv,b.csv', '--test-data', 'held.csv', '--jobs', '1']
  const submissions = async (code = 0): Promise<number> => {
    const before = rates().length
    t.equal(await sweep(...flags), code, world.stderr.text)
    return rates().length - before
  }
  t.equal(await submissions(), 2)
  write('a.csv', 'x,y\n1,0\n')
  t.equal(await submissions(), 0, 'the same content is no change')
  write('b.csv', 'x,y\n1,1\n')
  t.equal(await submissions(), 1)
  t.match(world.stderr.text, /b.csv has changed, so/)
  write('held.csv', 'x,y\n2,1\n')
  mesh.outcome = spec => {
    write('b.csv', 'x,y\n3,1\n')
    return trained(spec)
  }
  await submissions(2)
  t.match(world.stderr.text, /b.csv has changed during the sweep/)
  t.equal(await submissions(), 1)
})

t.test("a script's trials run again if a file that it names has changed, unless they write that file", async t => {
  const { world, mesh } = await machine(t)
  const write = (name: string, text: string) => {
    mkdirSync(dirname(join(world.folder, name)), { recursive: true })
    writeFileSync(join(world.folder, name), text)
  }
  const data = ['data/rows/1.csv', 'labels.txt', 'vocabulary.txt']
  for (const name of [...data, 'saved/best.pt', 'notes.md']) write(name, 'first')
  write('.gitignore', 'data\n')
  write('train.py', 'import gradmesh\nrows = glob(f"data/{kind}/*.csv")\ntorch.save(model, os.path.join("saved", "best.pt"))\n')
  write('settings.yaml', 'words: vocabulary.txt\n')
  mesh.outcome = () => ({ state: 'done', loss: 1 })
  const submissions = async (): Promise<number> => {
    const before = mesh.submitted.length
    t.equal(await world.mesh(...'sweep train.py --vary lr=1 --out runs/s -- --labels=labels.txt'.split(' ')), 0, world.stderr.text)
    const trials = readdirSync(join(world.folder, 'runs/s/trials'))
    for (const trial of trials) write(`runs/s/trials/${trial}/project-files/saved/best.pt`, "the trial's")
    return mesh.submitted.length - before
  }
  t.equal(await submissions(), 1)
  for (const name of ['saved/best.pt', 'saved/other.pt', 'notes.md']) write(name, 'from another run')
  t.equal(await submissions(), 0)
  for (const name of [...data, 'data/rows/2.csv']) {
    write(name, 'the second')
    t.equal(await submissions(), 1, name)
  }
})

t.test('a mistake gets one line and exit code 2 before anything is submitted or written', async t => {
  const { world, mesh, sweep } = await machine(t)
  const cases: [string, RegExp][] = [
    ['--lr 0.1', /nothing to search/],
    ['--vary rl=1,2', /no flag --rl; did you mean/],
    ['--vary lr=1,fast', /--lr takes a number.*'fast'/],
    ['--vary lr=log:1..2', /give the number of samples with --trials/],
    ['--vary lr=1 --vary lr=2', /given twice/],
    ['--vary out=a,b', /cannot differ between trials/],
    ['--vary lr.x=1', /does not take key=value/],
    ['--vary nesterov=1,0', /takes true and false/],
    ['--vary optimizer=sgd,adam --momentum 0.5', /trial with --optimizer adam: --momentum does not apply/],
    ['--vary lr=1,2 --halving 4', /needs at least 4 epochs/],
    ['--vary lr=1,2 --detach', /unknown option '--detach'/],
    ['--vary lr=1,2 --out s3://bucket/x', /not URLs/]
  ]
  for (const [flags, message] of cases) {
    t.equal(await sweep(...flags.split(' ')), 2, flags)
    t.match(world.stderr.lines, { length: 1, 0: message })
  }
  t.same([mesh.submitted, existsSync(join(world.folder, 'out'))], [[], false])
})

t.test('a comparison that the mesh cannot run is refused before anything is submitted', async t => {
  const { world, mesh } = await machine(t)
  const cases: [string, RegExp][] = [
    ['--on-mesh --real --trainers 5', /has 4 devices with device=cpu, but a run needs 5; pass --trainers 4/],
    ['--on-mesh --real --trainers 2 --delay straggler:2', /'straggler:2' does not apply/],
    ['--on-mesh --where room=cellar', /has 0 devices with device=cpu,room=cellar/],
    ['--priority 3', /require --on-mesh/]
  ]
  for (const [flags, message] of cases) {
    world.stderr = new Page()
    t.equal(await world.mesh('compare', '--strategy', 'allreduce', ...flags.split(' ')), 2, flags)
    t.match(world.stderr.lines, { length: 1, 0: message })
  }
  t.same(mesh.submitted, [])
})
