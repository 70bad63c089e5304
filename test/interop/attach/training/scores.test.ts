// Early stopping and the best model on real trainers whose replicas differ. python/tests/test_script_scores.py has the pauses and failures.
import { cpSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { readAnySafetensors } from '../../../../training/checkpoint/safetensors.ts'
import { Cluster, ended, jsonLines } from '../../../processes/cluster.ts'
import { script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch', 'transformers', 'pytorch_lightning')
const options = { skip, timeout: 1_800_000 }
const TARGET = 10.3
t.setTimeout(options.timeout)

t.test('one trainer decides', { ...options }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  await cluster.join('a', ['--python', python, '--cpus', '2'])
  let runs = 0
  const train = async (kind: string, flags: string, ...args: string[]) => {
    const project = join(cluster.folder, `project-${runs++}`)
    for (const name of ['problem.py', `with_${kind}.py`]) cpSync(script(`../../../../python/tests/patience/${name}`), join(project, name))
    const command = `train with_${kind}.py --json --trainers 2 --out run --strategy ${flags} --node ${join(cluster.folder, 'a')}`
    const ofScript = ['--target', String(TARGET), '--noise', '0.5', '--sleep', '0.03', ...args]
    const { child, output } = cluster.command([...command.split(' '), '--', ...ofScript], {}, ['env', '-C', project])
    await ended(child)
    if (child.exitCode !== 0) throw new Error(output())
    const [weight] = (await readAnySafetensors(join(project, 'run/model.safetensors'))).values()
    const { score } = jsonLines(output()).find(event => event.type === 'result')!
    const scoreError = Math.abs(score.value - Math.abs(weight.data![0] - TARGET))
    return { ...JSON.parse(readFileSync(join(project, 'result.json'), 'utf8')), scoreError, output: output() }
  }

  for (const kind of ['attach', 'trainer', 'lightning']) {
    // With h=5, each validation follows a merge.
    for (const strategy of ['local-sgd --strategy-option h=7', 'local-sgd --strategy-option h=5', 'gossip']) {
      await t.test(`${kind} stops early under ${strategy}, and its models have their scores`, { ...options }, async t => {
        const { best, loaded, step, scoreError, output } = await train(kind, strategy)
        t.ok(step < 100, `it has stopped after step ${step}`)
        t.match(output, /the script on \S+ has stopped the training after step \d+/)
        t.ok(Math.abs(best - loaded) < 1e-4, `the best checkpoint has ${loaded}, and is reported with ${best}`)
        t.ok(scoreError < 1e-4, `the job's score is off by ${scoreError}`)
      })
    }
  }

  await t.test('attach: --keep-best keeps the scored weights at the end of a round', { ...options }, async t => {
    t.ok((await train('attach', 'local-sgd --strategy-option h=5 --keep-best loss')).scoreError < 1e-4)
  })

  await t.test('attach: another trainer stops while the main one waits to validate', { ...options }, async t => {
    const { output, scoreError } = await train('attach', 'local-sgd --strategy-option h=7', '--stop-at', '8')
    t.match(output, 'has stopped the training after step 8')
    t.ok(scoreError < 1e-4)
  })
})
