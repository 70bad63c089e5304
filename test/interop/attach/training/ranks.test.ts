import { existsSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, until, Watch } from '../../../processes/cluster.ts'
import { distance, mesh, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const TIMEOUT_MS = 900_000
t.setTimeout(TIMEOUT_MS)

t.test('--ranks 4 with dropout, batch normalization and in-batch negatives', { skip, timeout: TIMEOUT_MS }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  const start = (name: string) => cluster.join(name, ['--python', python])
  const first = await start('a')
  const [, third] = await Promise.all([start('b'), start('c')])
  await cluster.members(3)
  const file = script('ranks.py')
  const epochs = ['--epochs', '30']
  const train = async (flags: string[], args: string[] = []) => {
    const { code, output } = await mesh(cluster, ['train', file, '--node', at('a'), '--ranks', '4', ...flags, '--', ...epochs, ...args])
    if (code !== 0) throw new Error(output)
    return output
  }

  await train(['--trainers', '1', '--out', at('one')])

  await t.test('three trainers without dropout end like DDP on four processes', async t => {
    t.notMatch(await train(['--trainers', '3', '--out', at('three')], ['--dropout', '0']), /resynchronized|depends on/)
    const torchrun = ['-m', 'torch.distributed.run', '--nproc-per-node', '4', '--standalone', '--local-addr', '127.0.0.1']
    const difference = distance(at('three'), await runAlone(python, at('ddp'), [...torchrun, file, ...epochs, '--stock', '--dropout', '0']))
    t.ok(difference < 1e-5, `the difference is ${difference}`)
    t.ok(distance(at('three'), at('one')) > 1e-2, 'the dropout matters')
  })

  await t.test('three trainers, of which one is killed, end like one, and so do two that had to wait', async t => {
    writeFileSync(at('slow'), '')
    const job = /"job":"(\w+)"/.exec(await train(['--json', '--detach', '--log-every', '1'], ['--slow-while', at('slow')]))![1]!
    const watch = new Watch(first.client, job)
    await until('the third node to train', () => watch.events.some(e => e.type === 'metrics' && e.node === third.peer), 240_000)
    const waiting = train(['--trainers', '2', '--after', job, '--out', at('two')])
    const config = () => JSON.parse(readFileSync(at('two/config.json'), 'utf8')).spec
    await until('the second job to be queued', () => existsSync(at('two/config.json')), 120_000)
    t.equal(config().epochs, undefined, 'its script has not run yet')
    await third.kill()
    rmSync(at('slow'))
    await watch.over
    t.match(await mesh(cluster, ['fetch', '--node', at('a'), job, '--out', at('killed')]), { code: 0 })
    await waiting
    t.has(config(), { epochs: 30, globalBatch: 24, ranks: 4, ownSeed: true })
    for (const run of ['killed', 'two']) t.ok(distance(at(run), at('one')) < 1e-5, `${run} differs by ${distance(at(run), at('one'))}`)
  })
})
