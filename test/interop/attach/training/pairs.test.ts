// A script with a known answer, under every pair of a strategy's family, a framework, a unit of workers and a disturbance.
import { copyFileSync, mkdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended, until, Watch } from '../../../processes/cluster.ts'
import { killTrainer, reportingTrainers } from '../../../processes/workers.ts'
import { script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch', 'transformers', 'pytorch_lightning', 'accelerate')
const TIMEOUT_MS = 400_000
t.setTimeout(16 * TIMEOUT_MS)

/** Synchronous local steps, gossip, a parameter server with its own rule, and asynchronous local steps. All have their defaults. */
const STRATEGIES = ['diloco', 'ad-psgd', 'dc-asgd', 'async-diloco']
const FRAMEWORKS = ['loop', 'transformers', 'lightning', 'accelerate']
const DISTURBANCES = ['straggler', 'kill', 'join', 'resume']
const WORKERS = ['trainer', 'node']

/** The disturbances form a Latin square. */
const rows = STRATEGIES.flatMap((strategy, i) =>
  FRAMEWORKS.map((framework, j) => [strategy, framework, WORKERS[((i >> 1) + j) % 2], DISTURBANCES[i ^ j ^ 3]])
)

const LINE = [2, -3, 1]
const STEPS = 120
/** The noise of a single target. */
const MAX_ERROR = 0.05
const errorOf = (line: number[]) => Math.max(...LINE.map((value, i) => Math.abs(value - line[i])))

t.test('the rows cover all pairs', async t => {
  const pairs = rows.flatMap(row => row.flatMap((first, i) => row.slice(i + 1).map(second => `${first} ${second}`)))
  t.equal(new Set(pairs).size, 3 * 4 * 4 + 3 * 4 * 2)
})

for (const [strategy, framework, worker, disturbance] of rows) {
  t.test(`${strategy}, ${framework}, --worker ${worker}, ${disturbance}`, { skip, timeout: TIMEOUT_MS }, async t => {
    const cluster = await Cluster.create(t, { fullSpeed: true })
    const at = (name: string) => join(cluster.folder, name)
    const startNode = (name: string, cpus: number) =>
      cluster.join(name, ['--python', python, '--cpus', `${cpus}`], { address: '127.0.0.1', enter: [], env: { GRADMESH_TEST_NODE: name } })
    const train = (flags: string) => cluster.command(['train', '--node', at('a'), ...flags.split(' ')], {}, ['env', '-C', at('project')])
    const jobOf = async ({ output, child }: ReturnType<typeof train>) => {
      const find = () => /job (\w+), results in/.exec(output())?.[1]
      await until('the job', () => find() !== undefined || child.exitCode !== null, TIMEOUT_MS)
      if (find() === undefined) throw new Error(output())
      return find()!
    }
    mkdirSync(at('project'))
    for (const name of ['known_answer.py', 'pace.py']) copyFileSync(script(name), at(`project/${name}`))
    const a = await startNode('a', worker === 'node' ? 2 : 1)
    const b = disturbance === 'join' ? undefined : await startNode('b', 1)
    await cluster.members(cluster.nodes.length)

    writeFileSync(at('slow'), '')
    const args = `${framework} ${disturbance === 'straggler' ? '--straggler b' : `--slow-while ${at('slow')}`}`
    let command = train(`known_answer.py --strategy ${strategy} --worker ${worker} --log-every 1 --out ${at('run')} -- ${args}`)
    let job = await jobOf(command)
    const watch = new Watch(a.client, job)
    const waitFor = (what: string, isDone: () => boolean) => until(what, () => isDone() || command.child.exitCode !== null, TIMEOUT_MS)
    await waitFor('some steps', () => watch.step() >= 3)
    if (disturbance === 'kill') await killTrainer(b!, () => true)
    if (disturbance === 'join') {
      const before = reportingTrainers(watch).length
      await startNode('b', 1)
      await waitFor('the new trainer', () => reportingTrainers(watch).length > before)
    }
    if (disturbance === 'resume') {
      await a.client.stop(job)
      await ended(command.child)
      const { step, spec } = await a.client.job(job)
      t.ok(step >= 3, `the stop has saved step ${step}`)
      rmSync(at('slow'))
      command = train(`--resume ${at('run')}`)
      job = await jobOf(command)
      const unlocated = { model: '', resume: '', project: '' }
      t.same({ ...(await a.client.job(job)).spec, ...unlocated }, { ...spec, ...unlocated }, 'the resumed run keeps its settings')
    }
    rmSync(at('slow'), { force: true })
    await ended(command.child)
    if (command.child.exitCode !== 0) throw new Error(command.output())

    const { final, validated, saved, average = final, steps, loss } = JSON.parse(readFileSync(at('project/result.json'), 'utf8'))
    t.ok(errorOf(final) < MAX_ERROR, `the model is ${final}`)
    t.ok(errorOf(average) < MAX_ERROR, `its moving average is ${average}`)
    t.same(steps, [STEPS, STEPS], 'the loop and the scheduler reach the last step')
    t.same({ validated, saved }, { validated: final, saved: final })
    const { score } = await a.client.job(job)
    t.ok(Math.abs(score!.value / loss - 1) < 1e-5, `the score is ${score?.value}, and the final model has ${loss}`)
  })
}
