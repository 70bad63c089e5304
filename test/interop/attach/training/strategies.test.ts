// Scripts train with every kind of strategy.
import { rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { rendezvousOwner } from '../../../../common/index.ts'
import { Cluster, until, Watch } from '../../../processes/cluster.ts'
import { distance, errorOfLine, mesh, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const TIMEOUT_MS = 300_000
const options = { skip, timeout: 6 * TIMEOUT_MS }
t.setTimeout(options.timeout)

/** Local SGD whose outer step is halved. */
const PLUG_IN = `
import { rounds } from 'gradmesh'
export default rounds({ name: 'halved', h: 2, known: [], options: () => ({}), momentum: false, update: (_, { anchor, mean, parameters }) => [
  { type: 'copy', into: parameters, from: anchor }, { type: 'combine', into: parameters, from: mean, alpha: 1, beta: 0.5 }] })`

t.test('a script on three nodes', { ...options }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  const start = (name: string) => cluster.join(name, ['--python', python, '--allow-plugins'])
  await start('a')
  await Promise.all(['b', 'c'].map(start))
  await cluster.members(3)
  const train = async (file: string, flags: string, ...args: string[]) => {
    const { code, output } = await mesh(cluster, ['train', '--node', at('a'), script(file), ...flags.split(' '), '--', ...args])
    if (code !== 0) throw new Error(output)
    return output
  }

  await t.test("ssp applies plain SGD to the clipped gradients, with the script's rates and weight decay", { ...options }, async t => {
    const alone = runAlone(python, at('alone'), [script('line.py'), '--batch', '48'])
    const output = await train('line.py', `--strategy ssp --trainers 1 --out ${at('ssp')}`, '--batch', '48', '--optimizer', 'AdamW')
    t.match(output, /ssp updates the model with plain SGD; it takes the script's gradients/)
    const difference = distance(at('ssp'), await alone)
    t.ok(difference < 1e-5, `the difference is ${difference}`)
  })

  await t.test('the last validation of an asynchronous job sees the final model', { ...options }, async t => {
    await train('line.py', `--strategy easgd --trainers 2 --out ${at('easgd')}`)
    t.equal(distance(at('easgd'), at('easgd/output/validated/values.json')), 0)
  })

  writeFileSync(at('halved.ts'), PLUG_IN)
  const strategies = [
    'streaming-diloco --strategy-option h=4 --strategy-option fragments=2 --strategy-option outer-momentum=0.3',
    'sparseloco --strategy-option h=2 --strategy-option density=1 --strategy-option bits=32 --strategy-option beta=0.3',
    'slowmo --strategy-option h=2 --strategy-option beta=0.3',
    'noloco --strategy-option h=2',
    'sgp',
    'softsync --strategy-option momentum=0',
    at('halved.ts')
  ]
  for (const [i, strategy] of strategies.entries()) {
    await t.test(`${strategy} fits a line`, { ...options }, async t => {
      await train('one_cycle.py', `--strategy ${strategy} --trainers 2 --out ${at(`run-${i}`)}`)
      t.ok(errorOfLine(at(`run-${i}`)) < 0.01, `the error is ${errorOfLine(at(`run-${i}`))}`)
    })
  }

  for (const strategy of ['async-diloco --strategy-option shards=1', 'decoupled-diloco --strategy-option fragments=1']) {
    await t.test(`${strategy} fits it although the owner of the outer state is killed`, { ...options }, async t => {
      writeFileSync(at('slow'), '')
      const flags = `--strategy ${strategy} --strategy-option h=2 --strategy-option outer-momentum=0.3 --json --detach --log-every 1`
      const job = /"job":"(\w+)"/.exec(await train('one_cycle.py', flags, '--epochs', '20', '--slow-while', at('slow')))![1]
      const start = new Watch(cluster.nodes[0].client, job)
      const nodesOfTrainers = () => new Map(start.events.flatMap(e => (e.type === 'metrics' && e.step > 4 ? [[e.trainer, e.node]] : [])))
      await until('some rounds of all trainers', () => nodesOfTrainers().size === 3, TIMEOUT_MS)
      const owner = nodesOfTrainers().get(rendezvousOwner(`${job}/shard/0`, nodesOfTrainers().keys())!)
      const [victim, survivor] = [true, false].map(isOwner => cluster.nodes.find(({ peer }) => (peer === owner) === isOwner)!)
      const watch = new Watch(survivor.client, job)
      await victim.kill()
      rmSync(at('slow'))
      await watch.over
      t.match(await survivor.client.job(job), { state: 'done' })
      t.same([...new Set([...watch.epochs().values()].map(epoch => epoch.committed))], [120])
      t.match(await mesh(cluster, ['fetch', '--node', at(survivor.name), job, '--out', at(job)]), { code: 0 })
      t.ok(errorOfLine(at(job)) < 0.01, `the error is ${errorOfLine(at(job))}`)
      await cluster.join(victim.name, ['--python', python, '--allow-plugins'])
      await cluster.members(3)
    })
  }
})
