// `mesh sweep` and `mesh compare --on-mesh` on two real nodes. Each command is killed while its jobs run, and then repeated.
import { existsSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { simulatedRun } from '../../../../experiments/compare/simulated-run.ts'
import { loadPlugins } from '../../../../training/plugins/load.ts'
import { Cluster, ended, jsonLines, until } from '../../../processes/cluster.ts'
import { guideFiles } from '../../../training/plugins/modules.ts'

const cluster = await Cluster.create(t, { fullSpeed: true })
const first = await cluster.join('a', ['--allow-plugins'])
await cluster.join('b')
await cluster.members(2)
const mine = join(cluster.folder, 'mine.ts')
writeFileSync(mine, guideFiles['mine.ts'])
const DATA = 'digits?train=200&test=50'

const start = (args: string[], node = 'a') => cluster.command([...args, '--json', '--node', join(cluster.folder, node)])

async function run(args: string[], node?: string): Promise<any[]> {
  const { child, output } = start(args, node)
  await ended(child)
  if (child.exitCode !== 0) throw new Error(`mesh ${args.join(' ')} ended with ${child.exitCode}: ${output()}`)
  return jsonLines(output())
}

/** Kills a command once it has submitted a job, and runs it again. Returns the records of the second run and the new jobs of the mesh. */
async function killAndRepeat(args: string[]) {
  const before = new Set((await first.client.jobs()).map(({ job }) => job))
  const { child, output } = start(args)
  const { job } = await until('the first job', () => {
    if (child.exitCode !== null) throw new Error(output())
    return jsonLines(output()).find(({ type }) => type === 'started')
  })
  child.kill('SIGKILL')
  await ended(child)
  const records = await run(args)
  // The node cancels a submission that the kill has cut off.
  const jobs = (await first.client.jobs()).filter(({ job, state }) => !before.has(job) && state !== 'stopped')
  return { records, jobs, adopted: records.some(record => record.type === 'started' && record.job === job && record.adopted) }
}

t.test('a killed sweep resumes, and its best trial continues from its checkpoint', async t => {
  const flags = ['--model', 'mlp?hidden=16', '--data', DATA, '--batch', '10', '--epochs', '2', '--log-every', '1']
  const search = ['--vary', 'lr=0.000001,0.01', '--halving', '2', '--out', join(cluster.folder, 'sweep')]
  const { records, jobs, adopted } = await killAndRepeat(['sweep', ...flags, ...search])
  t.ok(adopted)
  t.same(jobs.map(({ state, spec }) => `${state} ${spec.lr}×${spec.epochs}`).sort(), ['done 0.000001×1', 'done 0.01×1', 'done 0.01×2'])
  const { best } = records.at(-1)
  t.match(best, { flags: '--lr 0.01', epochs: 2, job: jobs.at(-1)!.job, accuracy: jobs.at(-1)!.accuracy })
  t.ok(existsSync(best.model))
  const steps = jsonLines(readFileSync(join(best.out, 'metrics.jsonl'), 'utf8')).filter(({ type }) => type === 'metrics')
  t.same([steps[0].step, steps.at(-1).step], [21, 40])
})

t.test('a killed comparison resumes, and its simulations give the same results as on this machine', async t => {
  const [file, trace, out] = ['study.yaml', 'trace.csv', 'study'].map(name => join(cluster.folder, name))
  writeFileSync(trace, 'trainer,step,ms\n0,0,10\n1,0,30\n')
  const settings = { strategies: ['allreduce', mine], data: DATA, trainers: 4, samples: 400, seeds: 1, evaluations: 2 }
  writeFileSync(file, JSON.stringify({ ...settings, delays: [`trace:${trace}`] }))
  const { records, jobs, adopted } = await killAndRepeat(['compare', file, '--no-baselines', '--on-mesh', '--out', out])
  t.ok(adopted)
  t.same(
    jobs.map(({ kind, state }) => `${kind} ${state}`),
    ['simulation done', 'simulation done']
  )
  const runs = records.filter(({ type }) => type === 'run')
  t.equal(runs.length, 2)
  for (const { run } of runs) {
    const stored = JSON.parse(readFileSync(join(out, 'runs', run, 'result.json'), 'utf8'))
    loadPlugins(stored.spec)
    const metrics: unknown[] = []
    const local = await simulatedRun(stored.spec, { versions: stored.versions, onMetric: line => metrics.push(line) })
    t.same([stored.hash, stored.loss, stored.time], [local.hash, local.loss, local.time])
    t.equal(readFileSync(join(out, 'runs', run, 'metrics.jsonl'), 'utf8'), metrics.map(line => `${JSON.stringify(line)}\n`).join(''))
  }
})

t.test('a node that does not allow plug-ins refuses their simulations', async t => {
  const flags = ['--strategy', mine, '--data', DATA, '--on-mesh', '--out', join(cluster.folder, 'no')]
  await t.rejects(run(['compare', ...flags], 'b'), /ended with 2: .*start the nodes with --allow-plugins/)
})

t.test('a real run of a comparison trains on the nodes of the mesh', async t => {
  const flags = ['--strategy', 'allreduce', '--data', DATA, '--trainers', '2', '--samples', '200', '--seeds', '1']
  const records = await run(['compare', ...flags, '--no-baselines', '--real', '--on-mesh', '--out', join(cluster.folder, 'real')])
  const status = await first.client.job(records[0].job)
  t.match(records, [{ type: 'started' }, { type: 'run', accuracy: status.accuracy }, { type: 'report', failed: 0 }])
  t.match(status, { state: 'done', samples: 200, spec: { trainers: 2 } })
  t.match(readFileSync(records[2].path, 'utf8'), /Each run was a job/)
})
