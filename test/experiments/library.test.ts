import { readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { compare, formatPrediction, loadExperiment, plotPrediction, resultsCsv, simulate } from '../../experiments/index.ts'

t.test('compare() trains, reports its progress, writes a report and resumes after an abort', async t => {
  const out = t.testdir()
  const settings = { strategies: ['allreduce', 'gossip'], model: 'mlp?hidden=4', data: 'digits?train=64&test=32', trainers: 2 }
  const small = { ...settings, baselines: false, samples: 64, seeds: 1, evaluations: 2, lr: undefined }
  const stop = new AbortController()
  await t.rejects(compare(small, { out, jobs: 1, signal: stop.signal, onRun: () => stop.abort() }), { name: 'AbortedError' })

  const trained: string[] = []
  const phases = new Set<string>()
  const { runs, failures, report, summary } = await compare(small, {
    out,
    jobs: 1,
    onRun: ({ spec }) => trained.push(spec.label),
    onProgress: ({ phase }) => phases.add(phase)
  })
  t.same(trained, ['gossip'], 'the stored run is not repeated')
  t.same([...phases], ['running', 'reporting'])
  t.same([failures, runs.map(run => run.samples)], [[], [64, 64]])
  t.match(readFileSync(report, 'utf8'), /gossip/)
  t.equal(readFileSync(join(out, 'reading.txt'), 'utf8'), `${summary}\n`)
  t.equal(resultsCsv(runs), readFileSync(join(out, 'results.csv'), 'utf8'))
})

t.test('loadExperiment() applies overrides to a file or a preset', async t => {
  const cwd = t.testdir()
  writeFileSync(join(cwd, 'mine.yaml'), 'strategies: [gossip]\nbatch: 3\nseeds: 4\n')
  t.match(loadExperiment({ file: 'mine.yaml', cwd }, { seeds: [7], batch: undefined }), { batch: 3, seeds: [7] })
  t.equal(loadExperiment({ preset: 'straggler' }, { trainers: 16 }).trainers, 16)
  t.throws(() => loadExperiment({ preset: 'constructor' }), /no preset 'constructor'/)
})

t.test('simulate() predicts a row for each combination, which can be formatted and plotted', async t => {
  const progress: string[] = []
  const prediction = await simulate(
    { model: 'lenet', trainers: [2], networks: ['ideal', 'wan'], strategies: [{ strategy: 'local-sgd', options: { h: 2 } }] },
    { onProgress: ({ done, total }) => progress.push(`${done}/${total}`) }
  )
  const [ideal, wan] = prediction.rows
  t.same(progress, ['1/2', '2/2'])
  t.ok(ideal!.efficiency > 0.95 && wan!.efficiency < 0.8, `efficiencies ${ideal!.efficiency} and ${wan!.efficiency}`)
  t.match(formatPrediction(prediction.rows)[2], /local-sgd +wan +2/)
  t.match(Buffer.from(await plotPrediction(prediction)).toString(), /^<svg.*lenet, simulated/s)
})

t.test('invalid settings and an aborted signal are rejected', async t => {
  const invalid = (message: RegExp) => ({ name: 'InvalidParametersError', message })
  await t.rejects(simulate({ model: 'lenet', trainers: [0] }), invalid(/setting trainers\.0/))
  await t.rejects(simulate({ model: 'lenet', network: ['wan'] } as never), invalid(/"network"/))
  await t.rejects(simulate({ model: 'lenet' }, { signal: AbortSignal.abort() }), { name: 'AbortedError' })
  await t.rejects(compare({ strategies: ['gossip'], batch: 0 }), invalid(/'batch' must be/))
  await t.rejects(compare({ strategies: ['gossip'] }, { jobs: 0 }), invalid(/jobs must be/))
})
