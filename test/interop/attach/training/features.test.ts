import { readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, until, Watch } from '../../../processes/cluster.ts'
import { distance, errorOfLine, mesh, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
t.setTimeout(1_200_000)

t.test('scripts on two nodes', { skip, timeout: 1_200_000 }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  const first = await cluster.join('a', ['--python', python])
  const second = await cluster.join('b', ['--python', python])
  await cluster.members(2)
  const train = (...args: string[]) => mesh(cluster, ['train', '--node', at('a'), ...args])
  const succeeds = async (...args: string[]) => {
    const { code, output } = await train(...args)
    if (code !== 0) throw new Error(output)
    return output
  }
  const variant = (file: string, from: string, to: string) => {
    writeFileSync(at('pace.py'), readFileSync(script('pace.py')))
    writeFileSync(at('variant.py'), readFileSync(script(file), 'utf8').replace(from, to))
    return at('variant.py')
  }

  await t.test('a contrastive loss on unequal batches ends like an ordinary loop, and its logged values are stored', async t => {
    const output = await succeeds(script('contrastive.py'), '--out', at('contrastive'))
    t.match(output, 'batches: 1 to 8 samples in the first epoch')
    t.notMatch(output, /resynchronized|not attached/)
    t.ok(distance(at('contrastive'), await runAlone(python, at('stock'), [script('contrastive.py'), '--stock'])) < 1e-5)
    const lines = readFileSync(at('contrastive/metrics.jsonl'), 'utf8').trim().split('\n')
    const events = lines.map(line => JSON.parse(line)).filter(event => event.type === 'values')
    const curve = (name: string) => events.flatMap(({ step, values }) => (name in values ? [`${step}: ${values[name]}`] : []))
    t.same(curve('epoch/square'), ['8: 0', '16: 1', '24: 4'])
    t.same(curve('step number'), ['8: 3.5', '10: 8.5', '16: 12.5', '20: 17.5', '24: 21.5'], 'values are averaged up to each report')
  })

  await t.test('a compiled GAN on a stream, with autocast and a loss scaler, ends like an ordinary loop', async t => {
    const output = await succeeds(script('stream.py'), '--out', at('stream'), '--', '--autocast')
    t.match(output, 'every trainer reads the 48 samples of an epoch')
    t.match(output, 'the loss scale is 1024.0')
    const stock = await runAlone(python, at('stream-stock'), [script('stream.py'), '--stock', '--autocast'])
    // Each trainer rounds its part of a gradient to the 11 bits of float16.
    t.ok(distance(at('stream'), stock) < 2 ** -11)
  })

  await t.test('local SGD and a codec apply', async t => {
    await succeeds(script('one_cycle.py'), '--out', at('local'), '--strategy', 'local-sgd', '--codec', 'fp16', '--steps', '80')
    t.ok(errorOfLine(at('local')) < 0.01)
  })

  await t.test('replicas that come apart, a moving average that is not attached and early output are named', async t => {
    const source = variant('plain.py', 'scheduler, average)', 'scheduler)')
    writeFileSync(source, readFileSync(source, 'utf8').replace('print(f"epoch', 'model["unused"].bias.data += 1; print(f"epoch'))
    const output = await succeeds(source, '--out', at('apart'), '--accept-differences', '--', '--epochs', '2')
    t.match(output, /at step 25, the parameters of rank \d differed from the reference replica by up to/)
    t.match(output, /changes a Linear in a module that is not attached/)
  })

  await t.test('a mean that only the main trainer asks for fails the job', async t => {
    const result = await train(
      variant('plain.py', 'print(f"epoch', 'job.mean(1); print(f"epoch'),
      '--out',
      at('mean'),
      '--',
      '--epochs',
      '1'
    )
    t.match(result, { code: 1, output: /only some of the trainers have called job\.mean/ })
  })

  await t.test('gossip trains a script through a join and a kill, and the joining trainer continues its scheduler', async t => {
    writeFileSync(at('slow'), '')
    const flags = ['--json', '--detach', '--log-every', '1', '--strategy', 'gossip']
    const { output } = await train(script('one_cycle.py'), ...flags, '--', '--epochs', '40', '--slow-while', at('slow'))
    const job = /"job":"(\w+)"/.exec(output)![1]!
    const watch = new Watch(first.client, job)
    await until('some steps', () => watch.step() > 2, 120_000)
    const third = await cluster.join('c', ['--python', python])
    await until('the third node to train', () => watch.events.some(e => e.type === 'metrics' && e.node === third.peer), 120_000)
    await second.kill()
    rmSync(at('slow'))
    await watch.over
    const ending = watch.events.findLast(e => e.type === 'state')
    t.equal(ending?.state, 'done', ending?.message)
    const log = watch.events.flatMap(e => (e.type === 'log' && e.node === third.peer ? e.message : []))
    t.match(log.join('\n'), /starting with the scheduler at step [1-9]/)
    t.same([...new Set([...watch.epochs().values()].map(epoch => epoch.committed))], [120])
    t.match(await mesh(cluster, ['fetch', '--node', at('a'), job, '--out', at('gossip')]), { code: 0 })
    t.ok(errorOfLine(at('gossip')) < 0.01)
  })
})
