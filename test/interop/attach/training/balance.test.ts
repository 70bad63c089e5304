import { cpSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended, jsonLines } from '../../../processes/cluster.ts'
import { distance, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch', 'transformers', 'accelerate', 'pytorch_lightning')
const TIMEOUT_MS = 900_000
t.setTimeout(TIMEOUT_MS)

t.test('--balance gives a slow trainer less, and does not change the result', { skip, timeout: TIMEOUT_MS }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  const start = (name: string, ms: number) =>
    cluster.join(name, ['--python', python, '--pass-env', 'SAMPLE_MS', '--pass-env', 'ENDS_FILE'], {
      address: '127.0.0.1',
      enter: [],
      env: { SAMPLE_MS: `${ms}`, ENDS_FILE: at('ends') }
    })
  const nodes = [await start('fast', 1), await start('slow', 40)]
  await cluster.members(2)

  /** Trains in a new project, and returns the command's records and the last shares of the fast and the slow trainer. */
  const train = async (project: string, flags: string[], args: string[]) => {
    cpSync(script('.'), at(project), { recursive: true })
    const common = ['--node', at('fast'), '--json', '--log-every', '1', '--out', 'run']
    const { child, output } = cluster.command(['train', 'unequal.py', ...common, ...flags, '--', ...args], {}, ['env', '-C', at(project)])
    await ended(child)
    if (child.exitCode !== 0) throw new Error(output())
    const records = jsonLines(output())
    return { records, shares: nodes.map(({ peer }) => records.findLast(event => event.type === 'metrics' && event.node === peer)?.share) }
  }

  await t.test(
    '--strategy auto hands out whole ranks, with batch normalization and in-batch negatives',
    { timeout: TIMEOUT_MS },
    async t => {
      const args = ['--epochs', '6', '--dropout', '0']
      const { records, shares } = await train('ranks', ['--trainers', '2', '--ranks', '4', '--strategy', 'auto'], ['ranks.py', ...args])
      t.has(
        records.find(({ type }) => type === 'strategy'),
        { strategy: 'allreduce', balance: true }
      )
      t.same(shares, [18, 6])
      t.match(
        records.findLast(({ verdict }) => verdict),
        { message: /slower than .*fast.* --exclude \S+slow/, verdict: { isFinal: true, cause: 'host' } }
      )
      t.equal(readFileSync(at('ends'), 'utf8'), 'ended\n', 'the trial has not run the end of the script')
      const torchrun = ['-m', 'torch.distributed.run', '--nproc-per-node', '4', '--standalone', '--local-addr', '127.0.0.1']
      const difference = distance(at('ranks/run'), await runAlone(python, at('ddp'), [...torchrun, script('ranks.py'), ...args, '--stock']))
      t.ok(difference < 1e-5, `the difference from DDP is ${difference}`)
    }
  )

  await t.test('--strategy auto leaves out a machine that does not pay', { timeout: TIMEOUT_MS }, async t => {
    const { records } = await train('alone', ['--ranks', '4', '--strategy', 'auto'], ['ranks.py', '--epochs', '6'])
    t.match(
      records.find(({ type }) => type === 'strategy'),
      { exclude: [/slow$/] }
    )
    t.same([...new Set(records.flatMap(({ type, node }) => (type === 'metrics' ? node : [])))], [nodes[0].peer])
  })

  for (const framework of ['hugging_face', 'lightning', 'accelerate']) {
    await t.test(framework, { timeout: TIMEOUT_MS }, async t => {
      const [fast, slow] = (await train(framework, ['--trainers', '2', '--balance'], ['frameworks.py', framework])).shares
      t.ok(fast > slow, `the shares are ${fast} and ${slow}`)
      const stock = await runAlone(python, at(`stock-${framework}`), [script('frameworks.py'), framework, '--stock'])
      const difference = distance(at(framework), stock)
      t.ok(difference < 1e-5, `the difference is ${difference}`)
    })
  }
})
