import { readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, until, Watch } from '../../processes/cluster.ts'
import { distance, mesh, runAlone, script } from '../fixtures/attach/helpers.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch')

t.test('a script with its own loop', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  const first = await cluster.join('a', ['--python', python])
  await cluster.join('b', ['--python', python])
  await cluster.members(2)
  const train = (...args: string[]) => mesh(cluster, ['train', '--node', at('a'), ...args])
  const plain = script('plain.py')
  const alone = await runAlone(python, at('alone'), [plain])

  await t.test('it stops within an epoch, resumes with micro-batches, and ends as it does under plain Python', async t => {
    const stopped = await train(plain, '--steps', '17', '--out', at('resumed'), '--', '--workers', '1')
    t.equal(stopped.code, 0, stopped.output)
    const { code, output } = await train('--resume', at('resumed'), '--steps', '1000', '--accumulate', '2')
    t.equal(code, 0, output)
    t.equal(output.match(/epoch 2 ended at step 39/g)?.length, 1, 'one trainer is the main one')
    t.ok(distance(at('resumed'), alone) < 1e-5)
  })

  await t.test('two optimizers, batch normalization and bfloat16 parameters work, and a step without labels is taken', async t => {
    const reference = await runAlone(python, at('two-alone'), [script('two_models.py')])
    const { code, output } = await train(script('two_models.py'), '--out', at('two'))
    t.equal(code, 0, output)
    t.ok(distance(at('two'), reference) < 1e-5)
  })

  await t.test('a mistake ends the job with its cause', async t => {
    const source = readFileSync(plain, 'utf8').replace('from pace import pace', 'pace = id')
    const mistakes: [string, string, number, RegExp][] = [
      ['job = gradmesh', 'raise SystemExit("no data")\njob = gradmesh', 2, /^error: wrong\.py: no data\n$/m],
      ['job = gradmesh', 'if\njob = gradmesh', 2, /^error: wrong\.py:\d+: SyntaxError/m],
      ['    scheduler.step()', '    1 / 0', 1, /ZeroDivisionError: division by zero \(wrong\.py:\d+/]
    ]
    for (const [i, [right, wrong, code, output]] of mistakes.entries()) {
      writeFileSync(at('wrong.py'), source.replace(right, wrong))
      t.match(await train(at('wrong.py'), '--out', at(`wrong-${i}`)), { code, output }, wrong)
    }
    t.match(await train(plain, '--epochs', '2'), { code: 2, output: /--epochs does not apply to a script/ })
    t.match(await train(plain, '--strategy', 'demo'), { code: 2, output: /cannot use --strategy demo/ })
  })

  await t.test('a join ends a round of DiLoCo early, and restarts no script', async t => {
    writeFileSync(at('slow'), '')
    const flags = ['--json', '--detach', '--log-every', '1', '--strategy', 'diloco', '--strategy-option', 'h=1000']
    const { output } = await train(plain, ...flags, '--', '--epochs', '12', '--slow-while', at('slow'))
    const watch = new Watch(first.client, /"job":"(\w+)"/.exec(output)![1]!)
    await until('local steps', () => watch.step() > 1, 120_000)
    await cluster.join('c', ['--python', python])
    await until('the join', () => watch.generations().length > 1, 120_000)
    rmSync(at('slow'))
    await watch.over
    const ending = watch.events.findLast(e => e.type === 'state')
    t.equal(ending?.state, 'done', ending?.message)
    t.notOk(watch.events.some(e => e.type === 'log' && /^restarting the script/.test(e.message)))
    t.same([...watch.epochs().values()], Array(12).fill({ committed: 97, duplicated: 0 }))
  })
})
