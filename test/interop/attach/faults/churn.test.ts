import { rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, until, Watch } from '../../../processes/cluster.ts'
import { distance, mesh, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch', 'transformers', 'accelerate', 'pytorch_lightning', 'trl')
/** `.ci/run attach` asks for ten. */
const KILLS = Number(process.env['GRADMESH_TEST_KILLS'] ?? 1)
const TIMEOUT_MS = 240_000
t.setTimeout(3 * (KILLS + 2) * TIMEOUT_MS)

const cases = [
  { file: 'plain.py', stepsPerEpoch: 13, reference: [] },
  { file: 'contrastive.py', stepsPerEpoch: 8, reference: ['--stock'] },
  { file: 'lightning_module.py', stepsPerEpoch: 8, reference: ['--stock'] },
  { file: 'hf_trainer.py', stepsPerEpoch: 7, reference: ['--stock'] },
  { file: 'trl_trainer.py', stepsPerEpoch: 7, reference: ['--stock'] }
]

for (const { file, stepsPerEpoch, reference } of cases) {
  t.test(`${file} passes through kills and joins without checkpoints, and ends like one process`, { skip }, async t => {
    t.setTimeout((KILLS + 2) * TIMEOUT_MS)
    const cluster = await Cluster.create(t, { fullSpeed: true })
    const start = (name: string) => cluster.join(name, ['--python', python])
    const live = [await start('n0')]
    live.push(...(await Promise.all([start('n1'), start('n2')])))
    await cluster.members(3)
    const slow = join(cluster.folder, 'slow')
    writeFileSync(slow, '')
    // A slow step takes at least a second, so the job outlasts the waits below.
    const args = ['--epochs', String(Math.ceil((90 * (KILLS + 1)) / stepsPerEpoch))]
    const flags = ['--json', '--detach', '--checkpoint-every', '1000000', '--log-every', '1', '--node', join(cluster.folder, 'n0')]
    const { output } = await mesh(cluster, ['train', script(file), ...flags, '--', ...args, '--slow-while', slow])
    const job = /"job":"(\w+)"/.exec(output)?.[1] ?? ''
    t.ok(job, output)

    const trained = new Set<string>()
    const allTrain = async () => {
      const watch = new Watch(live[0]!.client, job)
      const nodes = () => watch.events.flatMap(e => (e.type === 'metrics' && e.step > 1 ? [e.node] : []))
      await until('every node to train', () => live.every(node => nodes().includes(node.peer)), TIMEOUT_MS)
      for (const node of live) trained.add(node.peer)
      return watch
    }
    // The oldest node dies each time, beginning with the one that founded the mesh and submitted the job.
    for (let kill = 0; kill < KILLS; kill++) {
      await allTrain()
      await live.shift()!.kill()
      live.push(await start(`n${kill + 3}`))
    }
    const watch = await allTrain()
    rmSync(slow)
    const alone = runAlone(python, join(cluster.folder, 'alone'), [script(file), ...args, ...reference])
    await watch.over
    t.match(await live[0]!.client.job(job), { state: 'done' })
    t.equal(trained.size, KILLS + 3)
    t.equal(watch.events.filter(e => e.type === 'checkpoint').length, 1, 'only the final checkpoint was written')
    t.notMatch(JSON.stringify(watch.events), 'resynchronized')
    const out = join(cluster.folder, 'run')
    t.match(await mesh(cluster, ['fetch', '--node', join(cluster.folder, `n${KILLS + 2}`), job, '--out', out]), { code: 0 })
    const difference = distance(out, await alone)
    t.ok(difference < 1e-5, `the difference is ${difference}`)
  })
}
