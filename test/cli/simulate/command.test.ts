import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { TestWorld } from '../world.ts'

async function runMesh(args: string[]): Promise<{ code: number; stdout: string; stderr: string }> {
  const world = new TestWorld()
  try {
    const code = await world.mesh(...args)
    return { code, stdout: world.stdout.text, stderr: world.stderr.text }
  } finally {
    await world.close()
  }
}

t.test('mesh simulate prints a table and its assumptions', async t => {
  const { code, stdout } = await runMesh([
    'simulate',
    '--model',
    'lenet',
    '--trainers',
    '2..8',
    '--network',
    'ib,10gbe',
    '--strategy',
    'gossip'
  ])
  t.equal(code, 0)
  t.match(stdout, /strategy +network +trainers +samples\/s/)
  t.equal(stdout.split('\n').filter(line => /^gossip .* % /.test(line)).length, 2 * 3)
  t.match(stdout, /Assumptions\n- lenet: 431,080 float32 parameters/)
})

t.test('the value of an option may hold colons', async t => {
  const { stdout } = await runMesh([
    'simulate',
    '--model',
    'lenet',
    '--trainers',
    '4',
    '--strategy',
    'allreduce,allreduce:codec=top-k:0.001'
  ])
  const sent = [...stdout.matchAll(/^allreduce.*% .* ([\d.]+ [kM]B)(?: |$)/gm)].map(found => found[1]!)
  t.equal(sent.length, 2)
  t.match(sent[0], /MB/)
  t.match(sent[1], /kB/)
})

t.test('with a delay trace, efficiency is relative to the traced times', async t => {
  const folder = mkdtempSync(join(tmpdir(), 'gradmesh-simulate-'))
  t.teardown(() => rmSync(folder, { recursive: true }))
  const trace = join(folder, 'delays.csv')
  writeFileSync(trace, 'trainer,step,ms\n0,0,5\n1,0,10\n')
  const flags = ['--model', 'lenet', '--trainers', '2', '--network', 'ideal', '--delay', `trace:${trace}`, '--json']
  const { stdout } = await runMesh(['simulate', '--strategy', 'allreduce,gossip', ...flags])
  const records = stdout
    .trimEnd()
    .split('\n')
    .map(line => JSON.parse(line))
  const [together, apart] = records.filter(({ type }) => type === 'row')
  // They take two steps in 10 ms, where they would take three alone.
  t.ok(Math.abs(together.efficiency - 2 / 3) < 0.05, `${together.efficiency}`)
  t.ok(apart.efficiency > 0.9 && apart.efficiency < 1.01, `${apart.efficiency}`)
  t.match(records.find(({ type }) => type === 'assumptions').assumptions[0], /in 7\.5 ms \(the mean of the delay trace\)/)
})

t.test('invalid usage gives one line and exit code 2', async t => {
  const wrong: [string[], RegExp][] = [
    [['--strategy', 'gosip', '--model', 'lenet'], /no exchange strategy is called 'gosip'/],
    [['--strategy', 'local-sgd:g=8', '--model', 'lenet'], /strategy 'local-sgd' has no option 'g'/],
    [['--strategy', 'allreduce:backup-workers=2', '--model', 'lenet', '--trainers', '2,4'], /leaves none of 2 trainers to wait for/],
    [[], /--model is missing/],
    [['--model', 'lenett'], /planning knows no model 'lenett'/],
    [['--model', 'lenet', '--trainers', '8..4'], /--trainers takes numbers and ranges/],
    [['--model', 'lenet', '--trainers', '8..100000'], /--trainers takes numbers and ranges from 1 to 4096/],
    [['--model', 'lenet', '--network', 'token-ring'], /there is no network 'token-ring'/],
    [['--model', 'lenet', '--delay', 'sometimes'], /there is no delay model 'sometimes'/],
    [['--model', 'lenet', '--delay', 'trace:no-such.csv'], /no-such\.csv cannot be read/],
    [['--model', 'lenet', '--churn', 'often'], /there is no churn 'often'; give mtbf:MS,REPAIR_MS or trace:FILE/],
    [['--model', 'lenet', '--churn', 'trace:no-such.csv'], /no-such\.csv cannot be read/],
    [['--model', 'lenet', '--links', 'no-such.csv'], /no-such\.csv cannot be read/],
    [['--model', 'lenet', '--churn', 'mtbf:1e12,1'], /would take .* messages/],
    [['--model', 'lenet', '--plot', 'x.pdf'], /--plot takes a file that ends in \.svg or \.png/]
  ]
  for (const [args, message] of wrong) {
    const { code, stderr } = await runMesh(['simulate', ...args])
    t.equal(code, 2, args.join(' '))
    t.match(stderr, message)
    t.equal(stderr.trimEnd().split('\n').length, 1)
  }
})

t.test('mesh compare refuses in one line what it cannot run', async t => {
  const wrong: [string[], RegExp][] = [
    [['--preset', 'stragler'], /there is no preset 'stragler'; choose one of straggler/],
    [[], /nothing to compare/],
    [['--strategy', 'gosip'], /no exchange strategy is called 'gosip'; choose one of allreduce/],
    [['no-such.yaml'], /no-such\.yaml cannot be read/],
    [['x.yaml', '--preset', 'straggler'], /not both/],
    [['--strategy', 'gossip', '--model', 'lenett'], /there is no model 'lenett'; choose one of lenet/],
    [['--strategy', 'gossip', '--data', 'digit'], /unknown dataset 'digit'.*did you mean 'digits'/],
    [['--strategy', 'gossip', '--model', 'gpt-nano?layers=1', '--data', 'fables'], /no option "layers"; known: blocks, heads/],
    [['--strategy', 'gossip', '--tune', '--data', 'digits?validation=5'], /'data' has validation=/],
    [['--strategy', 'gossip', '--delay', 'trace:no-such.csv'], /no-such\.csv cannot be read/],
    [['--strategy', 'gossip', '--real', '--samples', '5'], /samples must be a multiple/]
  ]
  for (const [args, message] of wrong) {
    const { code, stderr } = await runMesh(['compare', ...args])
    t.equal(code, 2, args.join(' '))
    t.match(stderr, message)
    t.equal(stderr.trimEnd().split('\n').length, 1)
  }
  t.match((await runMesh(['compare', '--list'])).stdout, /^straggler /m)
})
