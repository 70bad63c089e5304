// starts processes
// Which job a script gets, and where its varied values go. test/interop/launch/study.test.ts runs such jobs.
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { InvalidParametersError } from '../../common/index.ts'
import { FakeMesh } from './fake-mesh.ts'
import { Page, TestWorld } from './world.ts'

const LOOP = 'torch.manual_seed(0)\nloss.backward()\n'
const SCRIPTS = {
  'loop.py': LOOP,
  'seeded.py': `import options\n${LOOP}`,
  'options.py': 'parser.add_argument("--seed")\nparser.add_argument("--steps")\n',
  'hidden.py': 'import importlib\n',
  'ported.py': 'import gradmesh\n',
  'fixed.py': `import gradmesh\n${LOOP}`,
  'config.py': 'import gradmesh\nprint(cfg.steps)\n',
  'own.py': 'import gradmesh, options\n'
}
const REFUSAL =
  'hidden.py:1: each trainer would run this training loop alone; use mesh python hidden.py; ' +
  'to survive the loss of this machine too, port it (docs/train/attach.md)\n  | its output'

async function machine(t: Test) {
  const world = new TestWorld()
  t.teardown(() => world.close())
  for (const [name, code] of Object.entries(SCRIPTS)) writeFileSync(join(world.cwd, name), code)
  const mesh = await FakeMesh.start(t, world)
  mesh.files = async () => []
  mesh.outcome = () => ({ state: 'failed', message: 'it has only been submitted' })
  mesh.beforeSubmit = spec => {
    if (spec.model?.endsWith('hidden.py')) throw new InvalidParametersError(REFUSAL)
  }
  return async (line: string) => {
    world.stderr = new Page()
    const before = mesh.submitted.length
    const code = await world.mesh(...line.split(' '))
    return { code, error: world.stderr.text, jobs: mesh.submitted.slice(before) }
  }
}

t.test('one trainer runs an unported script as a plain job, with the flags that such a job has', async t => {
  const run = await machine(t)
  const plain = { kind: 'script', isPlain: true, nprocPerNode: 1, priority: 7, args: ['--lr', '1'] }
  for (const script of ['loop.py', 'hidden.py']) {
    t.match(await run(`train ${script} --trainers 1 --priority 7 --detach -- --lr 1`), { code: 0, jobs: [{ ...plain, script }] })
    t.match((await run(`sweep ${script} --vary lr=1 --priority 7 --metric acc`)).jobs, [
      { ...plain, script, privateFolder: true, score: { name: 'acc', higherIsBetter: true } }
    ])
  }
  t.match((await run('train ported.py --trainers 1 --detach')).jobs, [{ kind: undefined, scriptArgs: [] }])
  t.match((await run('python --detach --priority 7 --exclude laptop -u loop.py --lr 1')).jobs, [
    { ...plain, exclude: ['laptop'], spread: {} }
  ])
  t.match((await run('python --detach --trainers 1 -m loop')).jobs, [{ script: 'loop', module: true, spread: undefined }])
})

t.test("a varied name goes to the script that declares it, and otherwise to gradmesh's flag", async t => {
  const run = await machine(t)
  t.match((await run('sweep seeded.py --vary seed=1,2 --vary steps=5')).jobs[1], { args: ['--seed', '2', '--steps', '5'] })
  t.match((await run('sweep own.py --vary seed=1,2')).jobs[1], { scriptArgs: ['--seed', '2'], seed: undefined })
  t.match((await run('sweep ported.py --vary seed=1,2')).jobs[1], { scriptArgs: { length: 0 }, seed: 2 })
  t.match((await run('sweep fixed.py --vary seed=1,2 --same-weights')).jobs[1], { seed: 2 })
  // biome-ignore lint/suspicious/noTemplateCurlyInString: it is Hydra's syntax
  const interpolation = 'dir=${seed}'
  t.match((await run(`sweep fixed.py --vary seed=1,2 -- seed={seed} ${interpolation}`)).jobs[1], { scriptArgs: ['seed=2', interpolation] })
})

t.test('what a script cannot do is refused with one line, and with advice that leads on', async t => {
  const run = await machine(t)
  const refusals = {
    'sweep loop.py --vary lr=1,2 --halving 2': /--halving .* needs a Trainer, Lightning or gradmesh.attach\(\); omit it .*attach\.md/,
    'sweep hidden.py --vary lr=1,2 --halving 2 --min-budget 5': /--halving .* needs a Trainer/,
    'sweep hidden.py --vary lr=1,2 --trainers 2': /alone; omit --trainers to run each trial as plain Python would, or port it \(docs/,
    'sweep loop.py --vary lr=1,2 --strategy gossip': /omit --strategy/,
    'sweep loop.py --vary seed=1,2': /declares no --seed; .*'\{seed\}'/,
    'sweep fixed.py --vary seed=1,2': /sets its own seed.*'\{seed\}'.*--same-weights/,
    'sweep config.py --vary steps=1,2': /both mesh train and the script .*'steps=\{steps\}'/,
    'sweep own.py --vary seed=1,2 --halving 2': /only the lucky seeds/,
    'sweep loop.py --vary lr=1,2 --metric fit': /pass --higher-is-better or --lower-is-better/,
    'sweep ported.py --vary lr=1,2 --metric a.json:loss --steps 5': /--steps does not apply/,
    'train hidden.py --trainers 1 --steps 5 --detach': /omit --steps to run it as plain Python would/,
    'python --share data loop.py': /--share applies only with --detach/,
    'python --detach -c pass': /--detach takes a script that ends in \.py, or -m/,
    'python --detach --python python3 loop.py': /omit --python/
  }
  for (const [line, message] of Object.entries(refusals)) {
    const { code, error, jobs } = await run(line)
    t.same([code, jobs, error.split('\n').length], [2, [], 2], line)
    t.match(error, message)
  }
})
