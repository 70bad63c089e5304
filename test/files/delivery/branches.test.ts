import { createReadStream, existsSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import t, { type Test } from 'tap'
import { silentLogger, systemClock } from '../../../common/index.ts'
import { deliver } from '../../../files/delivery/delivery.ts'
import { deliveryOf } from '../../../files/delivery/node-delivery.ts'
import { describeProjectFiles, ScriptResults } from '../../../files/delivery/results.ts'
import { entryOf } from '../../../files/projects/index.ts'
import { Snapshot } from '../../../files/snapshots/snapshot.ts'
import type { Stored } from '../../../files/snapshots/stored.ts'
import { Deliveries } from '../../../jobs/agent/deliveries.ts'
import { until } from '../../actors/meshes.ts'

t.test("the kept branch's delivery undoes that of a discarded one", async t => {
  const folder = t.testdir({ project: { 'best.pt': 'mine', 'table.txt': 'old\n' } })
  const project = join(folder, 'project')
  await sleep(20)
  const init = { project, since: Date.now(), receipt: 'job', out: join(folder, 'run') }
  await sleep(20)
  const deliverOn = async (branch: string, generation: number, files: Record<string, string>) => {
    const changed = Object.entries(files).map(([name, text]): Stored => {
      const file = join(folder, name)
      writeFileSync(file, text)
      const appended = name === 'table.txt' && { appended: { at: 4, isNew: false } }
      return { entry: { ...entryOf(file)!, path: `project/${name}`, ...appended }, file, offset: 0 }
    })
    const { snapshot } = await Snapshot.EMPTY.write({ folder, generation }, { changed, removed: [] })
    t.same((await deliver(snapshot, { ...init, branch }, false)).problems, [])
    return ['best.pt', 'table.txt', 'new'].map(name => existsSync(join(project, name)) && readFileSync(join(project, name), 'utf8'))
  }
  t.same(await deliverOn('a', 5, { 'best.pt': 'of a', 'table.txt': 'old\na\n', new: 'a' }), ['of a', 'old\na\n', 'a'])
  t.same(await deliverOn('b', 2, { other: 'b' }), ['mine', 'old\n', false])
  t.same(await deliverOn('b', 3, { 'best.pt': 'best of b' }), ['best of b', 'old\n', false])
})

/** Returns a project, and a snapshot that replaces its `best.pt` and adds a file. */
async function projectAndSnapshot(t: Test) {
  const folder = t.testdir({ project: { 'best.pt': 'mine' }, 'best.pt': 'best of a', new: 'a' })
  const project = join(folder, 'project')
  await sleep(20)
  const names = ['best.pt', 'new']
  const changed = names.map(name => ({
    entry: { ...entryOf(join(folder, name))!, path: `project/${name}` },
    file: join(folder, name),
    offset: 0
  }))
  const { name } = await Snapshot.EMPTY.write({ folder, generation: 2 }, { changed, removed: [] })
  const contents = () => names.map(name => existsSync(join(project, name)) && readFileSync(join(project, name), 'utf8'))
  return { folder, project, since: Date.now(), name, contents }
}

for (const [branch, expected, claim] of [
  ['b', ['mine', false], 'undoes its delivery if the kept branch has no snapshot'],
  ['a', ['best of a', 'a'], 'keeps its delivery if the snapshot is only unavailable']
] as const) {
  t.test(`a command ${claim}`, async t => {
    const { folder, project, since, name, contents } = await projectAndSnapshot(t)
    const file = { name, cid: 'c', bytes: 1, branch: 'a' }
    const service = { job: async () => ({ finished: 1 }), files: async () => [file], file: () => createReadStream(join(folder, name)) }
    const results = new ScriptResults({ service }, 'job', join(folder, 'run'), { destination: { project, since } })
    results.follow()
    await until('the delivery', () => existsSync(join(project, 'new')))
    Object.assign(file, { name: 'model.safetensors', branch })
    await results.fetch()
    t.same(contents(), expected)
  })

  t.test(`a node ${claim}`, async t => {
    const { folder, project, since, name, contents } = await projectAndSnapshot(t)
    const record = { job: 'job', submitter: 'self', submitted: since, spec: { project } }
    const job = { record, folder, kind: { delivery: deliveryOf }, branch: 'a', result: {}, standings: new Map([['self', {}]]), add() {} }
    writeFileSync(join(folder, 'undelivered'), '')
    const held = new Map([[name, { name }]])
    const files = { discovered() {}, held: () => held, list: () => [...held.values()], snapshotPaths: () => [join(folder, name)] }
    const node = { mesh: { peer: 'self' }, clock: systemClock, logger: silentLogger, jobs: new Map([['job', job]]), files }
    const deliveries = new Deliveries(node as unknown as ConstructorParameters<typeof Deliveries>[0])
    await deliveries.settle()
    t.same(contents(), ['best of a', 'a'])
    held.clear()
    job.branch = branch
    await deliveries.settle()
    t.same(contents(), expected)
  })
}

t.test('a command that follows a job names a replaced file once', async t => {
  const { folder, project, since, name } = await projectAndSnapshot(t)
  const files = async () => [{ name, cid: 'c', bytes: 1 }]
  const service = { job: async () => ({ finished: 1 }), files, file: () => createReadStream(join(folder, name)) }
  const notes: string[] = []
  const results = new ScriptResults({ service }, 'job', join(folder, 'run'), { destination: { project, since }, note: n => notes.push(n) })
  results.follow()
  await until('the note', () => notes.length > 0)
  await results.fetch()
  t.same(notes, [`the job has replaced best.pt; what was there is in ${join(folder, 'run/replaced-files')}`])
})

t.test("the line about a script's results names folders, so that their files hide no others", async t => {
  const line = (delivered: string[]) => describeProjectFiles({ written: delivered, delivered }, 'run').join()
  const checkpoints = Array.from({ length: 9 }, (_, i) => `logs/version_1/step-${10 ** i}/model.pt`)
  t.equal(line([...checkpoints, 'out/best.pt']), 'the script wrote logs/version_1/ (9 files), out/best.pt in the project')
  t.equal(line([...'abcde', ...checkpoints]), 'the script wrote a, b, c, d, e and 9 more files in the project')
})
