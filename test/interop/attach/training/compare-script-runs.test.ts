// Comparisons and sweeps of a script: local steps, an outer rule in Python, churn, tuning and real processes.
import { readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { createProject, DILOCO, isClose, OUTER_RULE, rowsOf } from '../../fixtures/compare/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const options = { skip, timeout: 1_800_000 }
t.setTimeout(options.timeout)

t.test('a script', { ...options }, async t => {
  const { mesh, read, reference, folder } = await createProject(t, python)
  const compare = async (name: string, settings: object) => {
    const common = { script: 'train.py', trainers: 2, seeds: 1, score: 'error', computeMs: 100, baselines: false }
    writeFileSync(join(folder, `${name}.yaml`), JSON.stringify({ ...common, ...settings }))
    const { code, output } = await mesh(`compare ${name}.yaml --python ${python} --out runs/${name}`)
    if (code !== 0) throw new Error(output)
    return rowsOf(read(`runs/${name}/results.csv`))
  }
  const diloco = await reference('diloco')

  await t.test('simulated DiLoCo, built in and as a Python class, equals a plain loop', { ...options }, async t => {
    const strategies = ['diloco', OUTER_RULE].map(strategy => ({ strategy, options: DILOCO }))
    for (const row of await compare('rounds', { strategies })) isClose(t, row.score, diloco, row.label!)
  })

  await t.test('real processes give the same, and leave the project as it is', { ...options }, async t => {
    const [row] = await compare('real', { mode: 'real', strategies: [{ strategy: OUTER_RULE, options: DILOCO }] })
    isClose(t, row!.score, diloco, 'the Python class')
    t.equal(row!.samples, '384')
    t.equal(read('notes.txt'), 'mine')
  })

  await t.test('a finding names one replica only if a validation falls inside a round', { ...options }, async t => {
    // An epoch has 6 steps.
    const strategies = [3, 5].map(h => ({ strategy: 'diloco', label: `h${h}`, options: { ...DILOCO, h } }))
    await compare('replicas', { strategies, score: 'fit' })
    t.match(read('runs/replicas/reading.txt'), "For h5, the times rest on the values of one trainer's replica")
  })

  await t.test('the report of real runs states the options that a short job has substituted', { ...options }, async t => {
    await compare('short', { mode: 'real', strategies: [{ strategy: 'diloco', label: 'diloco', options: { 'outer-lr': 0.5 } }] })
    const warning = /diloco: the job is too short for the usual options, so it uses h=1(<|$)/m
    for (const name of ['reading.txt', 'report.html']) t.match(read(`runs/short/${name}`), warning, name)
  })

  await t.test('training continues through a kill and a join, and the same seed gives the same run', { ...options }, async t => {
    writeFileSync(join(folder, 'churn.csv'), 'ms,event,slot\n650,kill,1\n700,join,1\n')
    const conditions = { churn: { churn: { trace: 'churn.csv' } } }
    const asynchronous = { strategy: 'async-diloco', options: DILOCO }
    const rows = await compare('churn', { conditions, strategies: [asynchronous, 'allreduce', { strategy: 'diloco', options: DILOCO }] })
    for (const row of rows) t.match(row, { churned: '2', incomplete: 'false' })
    t.same(
      rows.map(row => Number(row.samples)),
      [384, 384, 384 - DILOCO.h * 8],
      "DiLoCo loses the dead trainer's round"
    )
    isClose(t, rows[1]!.score, await reference('allreduce'), 'allreduce')
    const [repeated] = await compare('repeated', { conditions, strategies: [asynchronous] })
    t.same([repeated!.score, repeated!.trace], [rows[0]!.score, rows[0]!.trace])
  })

  await t.test('one machine and balanced allreduce equal a plain loop, and come after the given strategy', { ...options }, async t => {
    const rows = await compare('baselines', { strategies: ['allreduce'], delays: ['straggler:3'], network: 'ideal', baselines: true })
    t.match(rows, [
      { label: 'allreduce', time_ms: String(24 * 300) },
      { label: 'one machine', time_ms: String(24 * 200), baseline_for: 'straggler:3' },
      { label: 'balanced allreduce', time_ms: String(3 * 300 + 21 * 150) }
    ])
    const plain = await reference('allreduce')
    for (const row of rows) isClose(t, row.score, plain, row.label!)
  })

  await t.test("tuning finds the script's best argument, and a script may stop early", { ...options }, async t => {
    const rows = await compare('tuned', { strategies: ['allreduce'], args: ['--lr=0.03'], vary: { 'stop-after': [1, 3] } })
    const run = rows.find(row => row.purpose === 'run')!
    t.match(run, { args: /--stop-after\W+3/, samples: '288' })
    isClose(t, run.score, await reference('allreduce', '--stop-after', '3'), 'after three epochs')
  })

  await t.test('seeds that would begin with the same weights stop a comparison, and {seed} reaches the script', { ...options }, async t => {
    const settings = { strategies: ['allreduce'], seeds: 2 }
    await t.rejects(compare('seeds', settings), {
      message: /^error: all seeds would begin with the same weights.*'\{seed\}'.*--same-weights/
    })
    const plain = await reference('allreduce')
    for (const { score } of await compare('seeds', { ...settings, sameWeights: true })) isClose(t, score, plain, 'with sameWeights')
    const rows = await compare('seeds', { ...settings, args: ['--init={seed}'] })
    t.equal(rows.length, 2)
    for (const { score, seed } of rows) isClose(t, score, await reference('allreduce', '--init', seed!), `seed ${seed}`)
  })

  await t.test('a sweep varies an argument, and continues only the better trial', { ...options }, async t => {
    const { code, output } = await mesh(
      `sweep train.py --python ${python} --vary lr=0.0001,0.05 --halving 2 --min-budget 6 --out runs/sweep`
    )
    t.equal(code, 0, output)
    t.match(output, /best by fit: trial 2.*\nflags -- --lr 0\.05\n/)
    const [best, other] = rowsOf(read('runs/sweep/results.csv'))
    isClose(t, best!.score, -(await reference('allreduce', '--lr', '0.05')), 'the best trial')
    t.match(other, { state: 'pruned', steps: '6' })
    // The code after the loops runs in each round, and a round continues with the files of the one before.
    const notes = [best, other].map(trial => readFileSync(join(trial!.out!, 'project-files/notes.txt'), 'utf8'))
    t.same(notes, ['minetrainedtrained', 'minetrained'])
    t.equal(read('notes.txt'), 'mine')
  })

  await t.test('a trial that is complete after the first round keeps its values', { ...options }, async t => {
    const { code, output } = await mesh(
      `sweep train.py --python ${python} --vary lr=0.0001,0.05 --halving 2 --min-budget 99 --out runs/short`
    )
    t.equal(code, 0, output)
    const [best, other] = rowsOf(read('runs/short/results.csv'))
    isClose(t, best!.score, -(await reference('allreduce', '--lr', '0.05')), 'the best trial')
    t.ok(Number(best!.loss) > 0 && Number(best!.loss) < Number(other!.loss), `its training loss is ${best!.loss}`)
  })

  // With gossip, this replica skips to its last step. A single trainer takes all its steps, and the outer update follows them.
  const asynchronous = ['gossip', { strategy: 'async-diloco', trainers: 1, options: { h: 50 } }]
  for (const [script, name] of Object.entries({ 'hf.py': 'transformers', 'lit.py': 'pytorch_lightning' })) {
    await t.test(
      `${name} validates and saves the final model of an asynchronous job`,
      { ...options, skip: findPython(name).skip },
      async t => {
        for (const { run, score } of await compare(name, { script, score: 'eval_loss', strategies: asynchronous })) {
          const { logged } = JSON.parse(read(`runs/${name}/runs/${run}/result.json`))
          for (const key of ['final_loss', 'saved_loss']) isClose(t, score, logged[key][0].value, `${run}: ${key}`)
        }
      }
    )
  }

  await t.test('a mistake in an outer rule is reported with its line', { ...options }, async t => {
    writeFileSync(join(folder, 'rule.py'), readFileSync(OUTER_RULE, 'utf8').replace('momentum.mul_', 'momentum.times_'))
    const failed = await mesh(`train train.py --python ${python} --trainers 1 --strategy rule.py --strategy-option h=2`)
    t.match(failed, { code: 1, output: /AttributeError.*times_.*rule\.py:\d+ in update/ })
    const unknown = await mesh(`train train.py --python ${python} --strategy rule.py --strategy-option rate=2`)
    t.match(unknown, { code: 2, output: /'rate'.*outer-lr/ })
  })
})
