// A script fails in the middle of its training. The results are compared with those of a plain loop.
import { copyFileSync, mkdtempSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { Cluster, ended } from '../../../processes/cluster.ts'
import { runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const TIMEOUT_MS = 900_000
t.setTimeout(TIMEOUT_MS)

const resultIn = (folder: string): { weights: number[]; seen: number } => JSON.parse(readFileSync(join(folder, 'result.json'), 'utf8'))

t.test('a script that fails', { skip, timeout: TIMEOUT_MS }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  await runAlone(python, join(cluster.folder, 'stock'), [script('faulty.py'), 'stock', cluster.folder])
  const stock = resultIn(cluster.folder)

  async function mesh(project: string, ...args: string[]) {
    const { child, output } = cluster.command(['train', '--embedded', '--python', python, ...args], {}, ['env', '-C', project])
    await ended(child)
    return { code: child.exitCode, output: output() }
  }

  async function train(fault: string, trainers: number, file = 'faulty.py', ...flags: string[]) {
    const [project, marks] = ['project-', 'marks-'].map(prefix => mkdtempSync(join(cluster.folder, prefix))) as [string, string]
    copyFileSync(script(file), join(project, 'train.py'))
    return {
      project,
      marks,
      ...(await mesh(project, 'train.py', '--trainers', `${trainers}`, '--out', 'runs/a', ...flags, '--', fault, marks))
    }
  }

  function checkNothingIsLost(t: Test, marks: string): void {
    t.equal(readFileSync(join(marks, 'steps'), 'utf8'), Array.from({ length: 24 }, (_, i) => `${i + 1}\n`).join(''))
    t.ok(resultIn(marks).weights.every((weight, i) => Math.abs(weight - stock.weights[i]!) < 1e-5))
  }

  await t.test('cuts a share that no longer fits', async t => {
    const { code, output, marks } = await train('memory', 2)
    t.equal(code, 0, output)
    t.match(output, '16 samples at once, so it repeats the step')
    checkNothingIsLost(t, marks)
    t.equal(resultIn(marks).seen, stock.seen)
  })

  await t.test('saves and waits if it cannot cut the share', async t => {
    const { code, output, marks, project } = await train('gathers', 2)
    t.equal(code, 0, output)
    t.match(output, 'the job waits until it has 2 trainers again')
    t.match(readFileSync(join(project, 'runs/a/metrics.jsonl'), 'utf8'), '"name":"00000012"')
    checkNothingIsLost(t, marks)
    t.equal(resultIn(marks).seen, stock.seen)
  })

  await t.test('saves the step before a mistake', async t => {
    const { code, output, marks, project } = await train('mistake', 2)
    t.equal(code, 1, output)
    t.match(output, /ValueError: a mistake.*the last good checkpoint is \S*00000012/)
    t.equal(output.match(/Traceback/g)?.length, 1)
    writeFileSync(join(marks, 'fixed'), '')
    const resumed = await mesh(project, '--resume', 'runs/a', '--trainers', '1')
    t.equal(resumed.code, 0, resumed.output)
    checkNothingIsLost(t, marks)
    t.equal(resultIn(marks).seen, stock.seen)
  })

  for (const fault of ['update', 'perturbs']) {
    await t.test(`saves no torn state: ${fault}`, async t => {
      const { code, output } = await train(fault, 1)
      t.equal(code, 1, output)
      t.match(output, /no trainer could save a complete step.*failed: Python raised ValueError: a mistake/s)
      t.notMatch(output, 'the last good checkpoint')
      t.equal(output.match(/Traceback/g)?.length, 1)
    })
  }

  for (const [fault, trainers, strategy] of [
    ['mistake', 2, 'gossip'],
    ['main', 2, 'gossip'],
    ['mistake', 2, 'downpour'],
    ['mistake', 2, 'local-sgd'],
    ['update', 1, 'local-sgd']
  ] as const) {
    await t.test(`saves before it fails: ${fault} with ${strategy}`, async t => {
      const { code, output, marks, project } = await train(fault, trainers, 'faulty_counts.py', '--strategy', strategy)
      t.equal(code, 1, output)
      t.match(output, /ValueError: a mistake.*the last good checkpoint is \S*00000(0[2-9]|[12]\d)\d/)
      writeFileSync(join(marks, 'fixed'), '')
      const resumed = await mesh(project, '--resume', 'runs/a', '--trainers', '1')
      t.equal(resumed.code, 0, resumed.output)
      const { weights, seen } = resultIn(marks)
      t.equal(weights.filter(weight => weight > 0).length, 800, 'every sample is in the model')
      t.equal(seen, 200, 'the code above the inner loop counts once for each step')
    })
  }

  await t.test('saves no torn state of an asynchronous job', async t => {
    const { code, output } = await train('update', 1, 'faulty_counts.py', '--strategy', 'gossip')
    t.equal(code, 1, output)
    t.match(output, /no trainer could save a complete step.*failed: Python raised ValueError: a mistake/s)
  })

  await t.test('reports the steps that die with its only trainer', async t => {
    const { code, output } = await train('dies', 1)
    t.equal(code, 0, output)
    t.match(output, 'returns to step 0 and loses at least 12 steps')
  })
})
