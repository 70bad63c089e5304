// starts processes
// `npm run test:wheel -- day` runs the README's first screen.
import { execFile } from 'node:child_process'
import { globSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { promisify } from 'node:util'
import t from 'tap'
import { root } from '../../../scripts/steps.ts'
import { blocksOf, commandsOf } from '../../docs/markdown.ts'
import { Cluster, ended } from '../../processes/cluster.ts'

t.test("the README's command for a fresh clone trains", async t => {
  t.same(commandsOf(blocksOf('README.md')[0]), ['npm run demo', 'npm test', 'pip install .'])
  const out = `${t.testdir()}/demo`
  // One epoch on little data says nothing about accuracy, which the demo checks at its full size.
  const flags = ['--data', 'digits?train=640&test=100', '--epochs', '1', '--min-accuracy', '0', '--out', out]
  const { stdout } = await promisify(execFile)('npm', ['run', 'demo', '--', ...flags], { cwd: root })
  t.match(stdout, /test accuracy/)
  t.equal(globSync('{model.onnx,metrics.jsonl}', { cwd: out }).length, 2, 'the demo leaves a model and its metrics')
})

const DEPLOYING = 'docs/actors/deploying.md'
const commandsWith = (start: string, page = 'README.md') => commandsOf(blocksOf(page).find(({ code }) => code.startsWith(start))!)

async function run(cluster: Cluster, line: string, ...more: string[]): Promise<string> {
  const { child, output } = cluster.command([...line.split(' ').slice(1), ...more], {}, ['env', '-C', cluster.folder])
  await ended(child)
  if (child.exitCode !== 0) throw new Error(`${line}: ${output()}`)
  return output()
}

t.test("the manual's deployed actor keeps its count when its node dies", async t => {
  const cluster = await Cluster.create(t)
  const nodes = [await cluster.join('a'), await cluster.join('b'), await cluster.join('c')]
  await cluster.members(3)
  writeFileSync(join(cluster.folder, 'counter.ts'), blocksOf(DEPLOYING).find(({ language }) => language === 'ts')!.code)
  const [deploy, call] = commandsWith('mesh deploy', DEPLOYING)
  await run(cluster, deploy, '--node', './a')
  t.match(await run(cluster, call, '--node', './b'), /^2$/m)
  const { node: owner } = (await nodes[0].client.actors.actors()).find(({ address }) => address === 'counter/a')!
  await nodes.find(({ peer }) => peer === owner)!.kill()
  await cluster.members(2)
  t.match(await run(cluster, call, '--node', `./${nodes.find(({ peer }) => peer !== owner)!.name}`), /^4$/m)
})

t.test("the README's comparison reports on both strategies", async t => {
  const cluster = await Cluster.create(t)
  const findings = await run(cluster, commandsWith('mesh compare')[0], '--out', 'report')
  t.match(findings, /Time to test accuracy 80 %: allreduce takes .* gossip \(.*\) is faster/)
  const results = readFileSync(join(cluster.folder, 'report/results.csv'), 'utf8')
  for (const strategy of ['allreduce', 'gossip']) t.match(results, new RegExp(`${strategy},.*straggler:5`))
})
