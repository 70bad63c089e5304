// Scripts that leave their loops, report scores and keep their best model, compared with a plain loop.
import { existsSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { readAnySafetensors } from '../../../../training/checkpoint/safetensors.ts'
import { Cluster, jsonLines } from '../../../processes/cluster.ts'
import { distance, mesh, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const TIMEOUT_MS = 1_800_000
t.setTimeout(TIMEOUT_MS)

t.test('a script validates, keeps its best model and stops early', { skip, timeout: TIMEOUT_MS }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  await cluster.join('a', ['--python', python, '--cpus', '2'])
  const file = script('validated.py')
  const run = (flags: string, out: string, args: string[] = []) =>
    mesh(cluster, ['train', '--json', '--node', at('a'), '--trainers', '2', ...flags.split(' '), at(out), ...args])
  const succeed = async (...parameters: Parameters<typeof run>) => {
    const { code, output } = await run(...parameters)
    if (code !== 0) throw new Error(output)
    const events = jsonLines(output)
    return { output, events, result: events.find(event => event.type === 'result')! }
  }
  const train = (flags: string, out: string, args: string[] = []) => succeed(`${file} ${flags} --out`, out, ['--', ...args])
  const stock = await runAlone(python, at('stock'), [file, '--stock'])
  const bestScore = Number(readFileSync(join(stock, 'score'), 'utf8'))
  const isBest = (run: string, { score }: Record<string, any>) =>
    distance(at(run), stock) < 1e-5 && Math.abs(score.value - bestScore) < 1e-5

  await t.test('--early-stop through the death of the main trainer, and a resume with more patience', async t => {
    const { result, events } = await train('--early-stop 2', 'early', ['--crash-once', at('crashed')])
    t.ok(existsSync(at('crashed')))
    t.ok(isBest('early', result))
    const epochs = new Map(events.flatMap(event => (event.type === 'epoch' ? [[event.epoch, event.committed]] : [])))
    t.same([...epochs.values()], [32, 32, 32, 32])
    const resumed = await succeed('--early-stop 3 --resume', 'early')
    t.equal(resumed.result.step, 25)
    t.ok(isBest('early', resumed.result))
  })

  for (const split of ['shard', 'pipeline']) {
    await t.test(`--keep-best with --${split}`, async t => {
      const { result } = await train(`--${split} 2 --keep-best loss`, split, ['--last-epoch', '3'])
      t.equal(result.step, 20)
      const values: number[] = JSON.parse(readFileSync(join(stock, 'output/values.json'), 'utf8'))
      const tensors = await readAnySafetensors(at(`${split}/model.safetensors`))
      const saved = [0, 1, 2, 3].flatMap(layer => ['weight', 'bias'].flatMap(name => [...tensors.get(`${layer}.0.${name}`)!.data!]))
      t.ok(saved.every((value, i) => Math.abs(value - values[i]!) < 1e-5))
      t.ok(isBest(split, result))
    })
  }

  await t.test('a stop on one trainer alone ends the job with its state', async t => {
    const args = ['--others-stop-at', '6']
    await train('--strategy allreduce', 'alone', args)
    t.ok(distance(at('alone'), await runAlone(python, at('stock-6'), [file, '--stock', ...args])) < 1e-5)
  })

  await t.test('local steps stop within a round', async t => {
    const { result, output } = await train('--strategy local-sgd --strategy-option h=7 --early-stop 1', 'local')
    t.has(result, { step: 15, score: { step: 10 } })
    t.match(output, 'the exported model is that of step 10, which had the best val_loss')
  })

  await t.test('gossip stops, and --min-accuracy needs an accuracy', async t => {
    const { code, output } = await run(`${file} --strategy gossip --min-accuracy 0.5 --out`, 'gossip', [
      '--',
      '--whole-epochs',
      '--last-epoch',
      '1'
    ])
    t.match(
      jsonLines(output).find(event => event.type === 'result'),
      { state: 'done', score: { name: 'val_loss' } }
    )
    t.ok(existsSync(at('gossip/output/values.json')))
    t.equal(code, 1)
    t.match(output, '--min-accuracy needs a script that reports its accuracy')
  })

  await t.test("a split model's file exports the same best model as an unsplit one", async t => {
    const model = `--model ${script('overfitting.py')} --epochs 6 --batch 8 --lr 0.1 --early-stop 2`
    const [whole, split] = [await succeed(`${model} --out`, 'whole'), await succeed(`${model} --batch 16 --shard 2 --out`, 'file')]
    for (const { output } of [whole, split]) t.match(output, /stopped early after 2 .* that of step 2,/)
    const [a, b] = await Promise.all(['whole', 'file'].map(name => readAnySafetensors(at(`${name}/model.safetensors`))))
    t.ok([...a!].every(([name, { data }]) => data!.every((value, i) => Math.abs(value - b!.get(name)!.data![i]!) < 1e-5)))
  })
})
