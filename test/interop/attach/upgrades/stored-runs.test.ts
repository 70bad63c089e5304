// starts processes
// Opens the PyTorch runs among the fixtures of test/upgrade.
import { cpSync, globSync, readdirSync, readFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import t, { type Test } from 'tap'
import { readConfig } from '../../../../library/run-folder.ts'
import { type Cluster, jsonLines, Watch } from '../../../processes/cluster.ts'
import { assertResumes, assertSameTensors, mesh, releasesFrom, startNode, unpack } from '../../../upgrade/fixtures.ts'
import { findPython } from '../../support/programs.ts'

const python = findPython('torch')
const lightning = findPython('torch', 'pytorch_lightning')
const huggingFace = findPython('torch', 'transformers', 'accelerate')

t.test('a PyTorch run of release 0.2.0 resumes from the code in its folder', { skip: python.skip }, async t => {
  await assertResumes(t, await unpack(t, '0.2.0'), 'pytorch', ['--python', python.path])
})

const translations = (events: any[]) => events.filter(event => /^an earlier release has begun this run/.test(event.message)).length

// Their code is in test/upgrade/stopped-runs. Each has three epochs of 12 steps and 93 samples.
const STOPPED_RUNS = [
  { name: 'script', what: 'script with a shuffled loader and dropout', python },
  { name: 'trainer', what: "script with Hugging Face's Trainer", python: huggingFace },
  { name: 'module', what: "model's file with its own dataset", python }
]

const stoppedRuns = [
  ...releasesFrom('0.3.0').flatMap(release => STOPPED_RUNS.map(run => ({ ...run, release }))),
  ...releasesFrom('0.5.0').map(release => ({
    name: 'unchanged',
    what: 'Lightning program without gradmesh',
    python: lightning,
    release
  }))
]

for (const { name, what, python, release } of stoppedRuns) {
  t.test(`a ${what} that release ${release} stopped within an epoch reaches that release's weights`, { skip: python.skip }, async t => {
    const cluster = await unpack(t, release)
    const run = join(cluster.folder, 'runs', name)
    const stoppedAt = Math.max(...readdirSync(join(run, 'checkpoints')).map(Number))
    t.ok(stoppedAt > 12 && stoppedAt < 24, `the run was stopped at step ${stoppedAt}`)

    const events = await mesh(cluster, 'train', '--resume', run, '--python', python.path)
    t.match(events.at(-1), { type: 'result', state: 'done', step: 36 })
    t.equal(events.find(event => event.type === 'metrics').step, stoppedAt + 1)
    const committed = events.filter(event => event.type === 'epoch').map(event => event.committed)
    t.same(committed, [93, 93])

    const { spec } = readConfig(run)
    t.same([spec.epochs, spec.globalBatch ?? spec.batch, spec.optimizer], [3, 8, undefined], 'config.json now records what ran')

    await assertSameTensors(t, join(run, 'model.safetensors'), join(cluster.folder, 'resumed', `${name}.safetensors`))
    t.equal(translations(events), release === '0.9.0' || name === 'module' ? 0 : 1)
  })
}

for (const [release, name] of [
  ['0.3.0', 'layout'],
  ['0.4.0', 'layout'],
  ['0.4.0', 'best'],
  ['0.4.0', 'diloco']
]) {
  t.test(`the run '${name}' of ${release} gets the tensors that it lacks from its script`, { skip: python.skip }, async t => {
    const cluster = await unpack(t, release, 'translated')
    const run = join(cluster.folder, 'runs', name)
    const script = join(cluster.folder, 'project/layout.py')
    cpSync(join(import.meta.dirname, '../../../upgrade/stopped-runs/layout.py'), script)
    const resume = (...flags: string[]) =>
      mesh(cluster, 'train', script, '--project', dirname(script), '--resume', run, '--python', python.path, ...flags)
    t.equal(translations(await resume('--steps', '28')), 1)
    t.equal(translations(await resume('--steps', '36')), 0, 'the next checkpoint has the current format')
    await assertSameTensors(t, join(run, 'model.safetensors'), join(cluster.folder, 'resumed', `${name}.safetensors`))
  })
}

/** Compares the last file of growing.py with the release's. It has the state of every step, and the files of every epoch. */
function assertSummary(t: Test, cluster: Cluster, run: string): void {
  const paths = [join(run, 'project-files/summary.json'), join(cluster.folder, 'resumed/growing.json')]
  const [found, released] = paths.map((path): number[] => JSON.parse(readFileSync(path, 'utf8')))
  t.equal(found.length, 36 * 3 + 3 * (96 + 16))
  const difference = Math.max(...released.map((value, i) => Math.abs(value - found[i])))
  t.ok(difference < 1e-5, `the values differ by ${difference}`)
}

for (const release of releasesFrom('0.4.0')) {
  t.test(`a run of ${release} keeps its script's growing state, ranks and files on more trainers`, { skip: python.skip }, async t => {
    const cluster = await unpack(t, release)
    const run = join(cluster.folder, 'runs/growing')
    const events = await mesh(cluster, 'train', '--resume', run, '--trainers', '2', '--python', python.path)
    t.ok(events.find(event => event.type === 'metrics').step > 15, 'it did not start over')
    assertSummary(t, cluster, run)
  })

  t.test(`a state folder of ${release} continues that script, and keeps a deleted job's device time`, { skip: python.skip }, async t => {
    const cluster = await unpack(t, release)
    const { client } = await startNode(cluster, 'script-node', ['--python', python.path])
    const node = ['--node', join(cluster.folder, 'script-node')]
    const { job } = await client.job('growing')
    const watch = new Watch(client, job)
    await watch.over
    t.equal(watch.events.filter(event => event.type === 'metrics' && event.step === 14).length, 1, 'it continued within the epoch')
    const run = join(cluster.folder, 'fetched')
    await mesh(cluster, 'fetch', job, '--out', run, ...node)
    assertSummary(t, cluster, run)

    const [released] = jsonLines(readFileSync(join(cluster.folder, 'usage.jsonl'), 'utf8'))
    const [usage] = await mesh(cluster, 'usage', ...node)
    t.match(usage, { owner: released.owner, jobs: 2 })
    t.ok(usage.deviceSeconds >= released.deviceSeconds)
    t.ok(usage.deviceSeconds > (await client.job(job)).deviceSeconds!, 'the deleted job counts')
  })
}

for (const release of releasesFrom('0.6.0')) {
  t.test(`a state folder of ${release} keeps a script's deletions and files from outside the project`, { skip: python.skip }, async t => {
    const cluster = await unpack(t, release)
    const objects = globSync(`${cluster.folder}/tidying-node/jobs/*/snapshots/*.object`)
    await startNode(cluster, 'tidying-node', ['--python', python.path])
    const run = join(cluster.folder, 'fetched')
    await mesh(cluster, 'fetch', 'tidying', '--out', run, '--node', join(cluster.folder, 'tidying-node'))
    const texts = (folder: string) => globSync(`${run}/${folder}/**/*.txt`).map(path => readFileSync(path, 'utf8'))
    t.same([texts('project-files'), texts('outside-files')], [['inside'], ['outside']])
    if (release === '0.6.0') return
    t.equal(objects.length, 1, 'the release has stored the large file as an object')
    const bytes = Uint8Array.from({ length: 256 }, (_, i) => i)
    t.ok(readFileSync(join(run, 'project-files/large.bin')).equals(Buffer.alloc(2 ** 23, bytes)))
  })
}
