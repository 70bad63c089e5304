// runs long
import {
  appendFileSync,
  closeSync,
  createReadStream,
  existsSync,
  globSync,
  mkdirSync,
  openSync,
  readdirSync,
  readFileSync,
  realpathSync,
  rmSync,
  statSync,
  symlinkSync,
  utimesSync,
  writeFileSync,
  writeSync
} from 'node:fs'
import { dirname, join } from 'node:path'
import t, { type Test } from 'tap'
import { isOld } from '../../../actors/jobs/files/old-versions.ts'
import { snapshotChain } from '../../../actors/jobs/records.ts'
import { archiveOfFolder, listProject, unpackProject, withLocalPaths } from '../../../actors/projects/index.ts'
import { fetchSnapshot, WorkingFolder } from '../../../actors/snapshots/index.ts'
import { writeAtomically } from '../../../disk/index.ts'
import { until } from '../../processes/cluster.ts'

function write(folder: string, path: string, content: string | Uint8Array): void {
  mkdirSync(dirname(join(folder, path)), { recursive: true })
  writeFileSync(join(folder, path), content)
}

function textsIn(folder: string): Record<string, string> {
  const names = globSync('**', { cwd: folder }).filter(name => statSync(join(folder, name)).isFile())
  return Object.fromEntries(names.map(name => [name, readFileSync(join(folder, name), 'utf8')]))
}

/** Submits a project. The job's nodes keep their snapshots in folders of their own, and read those of the others in place. */
async function submit(t: Test, files: Parameters<Test['testdir']>[0] = {}) {
  const root = t.testdir({ project: { 'train.py': 'code', ...(files as object) } })
  const [project, archive] = [join(root, 'project'), join(root, 'project.safetensors')]
  await writeAtomically(archive, archiveOfFolder(project, await listProject(project)))
  // The times of files come from a coarser clock than `Date.now()`.
  const tick = () => {
    writeFileSync(join(root, 'clock'), '')
    return statSync(join(root, 'clock')).ctimeMs
  }
  const before = tick()
  const since = await until('the next tick', () => tick() > before && tick())
  const offered = new Map<string, string>()
  const lines: string[] = []
  const node = async (name: string, { hasOriginal = false, maxBytes = undefined as number | undefined } = {}) => {
    const folder = join(root, name)
    mkdirSync(folder, { recursive: true })
    const copy = await unpackProject(archive, join(folder, 'copy'), hasOriginal ? project : join(root, 'nowhere'))
    const store = {
      offer: async (file: string) => void offered.set(file, join(folder, file)),
      locateSnapshot: async () => snapshotChain(offered.keys()).map(file => offered.get(file)!)
    }
    const log = (_: string, added: string[]) => void lines.push(...added)
    const working = await WorkingFolder.open({
      ...copy,
      folder,
      project: archive,
      since: since as number,
      node: name,
      store,
      log,
      maxBytes
    })
    const note = (record: string) => appendFileSync(working.journal, `${record[0]}${join(copy.cwd, record.slice(1))}\0`)
    return { ...copy, working, note }
  }
  const service = {
    files: async () => [...offered.keys()].map(name => ({ name, cid: '', bytes: 0 })),
    file: (_: string, name: string) => createReadStream(offered.get(name)!)
  }
  const fetch = () =>
    fetchSnapshot(service, 'job', join(root, 'run'), { destination: { project, since: since as number }, warn: line => lines.push(line) })
  return { root, project, node, fetch, lines, chain: () => snapshotChain(offered.keys()).map(file => offered.get(file)!) }
}

t.test('files of any name and number reach another node and the project, and so do deletions', async t => {
  const { project, node, fetch } = await submit(t, { 'old.txt': 'old' })
  const [a, b] = [await node('a'), await node('b')]
  const names = ['old.txt', 'a b/é\n"$x', '__metadata__', `${'d/'.repeat(20)}${'n'.repeat(255)}`, '-', 'empty']
  const expected = Object.fromEntries([...names, ...Array.from({ length: 100 }, (_, i) => `many/${i}`)].map(name => [name, `is ${name}`]))
  expected['empty'] = ''
  for (const [name, text] of Object.entries({ ...expected, 'gone/file': '' })) write(a.cwd, name, text)
  symlinkSync(join(a.cwd, 'old.txt'), join(a.cwd, 'latest'))
  await b.working.update(await a.working.save())
  rmSync(join(b.cwd, 'gone'), { recursive: true })
  await a.working.update(await b.working.save())
  t.equal(await a.working.save(), undefined, 'what a node has received is no change')
  await fetch()
  for (const folder of [a.cwd, b.cwd, project]) {
    t.same(textsIn(folder), { ...expected, 'train.py': 'code', latest: 'is old.txt' })
    t.equal(realpathSync(join(folder, 'latest')), realpathSync(join(folder, 'old.txt')))
    t.notOk(existsSync(join(folder, 'gone')))
  }
})

t.test("in the original folder, only the script's own files count, and the user's changes stay", async t => {
  const { project, node, fetch, lines } = await submit(t, { 'config.yaml': 'first', 'result.txt': 'old', out: { 'earlier.pt': 'old' } })
  const [home, away] = [await node('home', { hasOriginal: true }), await node('away')]
  for (const name of ['config.yaml', 'other-job.pt', 'out/native.pt', 'model.pt']) write(project, name, 'new')
  write(home.source, 'beside.txt', 'new')
  for (const record of ['dout', 'fmodel.pt']) home.note(record)
  await away.working.update(await home.working.save())
  const unchanged = { 'train.py': 'code', 'config.yaml': 'first', 'result.txt': 'old', 'out/earlier.pt': 'old' }
  t.same(textsIn(away.cwd), { ...unchanged, 'out/native.pt': 'new', 'model.pt': 'new', 'beside.txt': 'new' })

  for (const name of ['config.yaml', 'result.txt', 'model.pt']) write(away.cwd, name, 'from away')
  await home.working.update(await away.working.save())
  t.match(textsIn(project), { 'config.yaml': 'new', 'result.txt': 'from away', 'model.pt': 'from away' })
  t.equal(readFileSync(join(home.source, 'model.pt'), 'utf8'), 'from away', 'a path from __file__ works too')

  write(away.cwd, 'model.pt', 'the last version')
  await away.working.save()
  await fetch()
  t.match(textsIn(project), { 'config.yaml': 'new', 'model.pt': 'the last version', 'beside.txt': 'new' })
  t.match(lines, [/^config.yaml did not go into .* has changed meanwhile/])
})

t.test('nothing is written through a link that leads out of the project', async t => {
  const { root, project, node, fetch, lines } = await submit(t)
  const a = await node('a')
  write(a.cwd, 'out/deep/model.pt', 'weights')
  await a.working.save()
  mkdirSync(join(root, 'elsewhere'))
  symlinkSync('../elsewhere', join(project, 'out'))
  t.same(await fetch(), { written: ['out/deep/model.pt'], delivered: [] })
  t.same(readdirSync(join(root, 'elsewhere')), [])
  t.match(lines, [/out\/deep\/model.pt did not go into .* leads out of/])
  t.equal(readFileSync(join(root, 'run/project-files/out/deep/model.pt'), 'utf8'), 'weights')
})

t.test('what is left out is named once', async t => {
  const { node, lines } = await submit(t, { '.meshignore': 'data/\n', '.gitignore': '*.pt\n' })
  const a = await node('a', { maxBytes: 10 })
  for (const name of ['small.pt', 'grows.pt', 'data/x', '.env', '__pycache__/x']) write(a.cwd, name, '1234')
  writeFileSync(Buffer.concat([Buffer.from(`${a.cwd}/bad`), Buffer.of(255)]), '')
  await a.working.save()
  write(a.cwd, 'grows.pt', '1234567')
  await a.working.save()
  await a.working.save()
  rmSync(Buffer.concat([Buffer.from(`${a.cwd}/bad`), Buffer.of(255)]))
  t.same(
    a.working.entries.map(({ path }) => path),
    ['project/small.pt']
  )
  t.equal(lines.length, 4)
  for (const line of [
    /data will stay on a .* .meshignore/,
    /\.env will stay/,
    /bad. will stay .* UTF-8/,
    /grows.pt will stay .* at most 10 B/
  ])
    t.match(lines.join('\n'), line)
  t.ok(existsSync(join(a.cwd, 'grows.pt')))
})

t.test('a file that is being written does not replace a whole one, and a restart discards it', async t => {
  const { node } = await submit(t)
  const a = await node('a')
  write(a.cwd, 'last.pt', 'whole\0')
  await a.working.save()
  const files = ['last.pt', 'next.pt'].map(name => openSync(join(a.cwd, name), 'w'))
  for (const file of files) writeSync(file, 'p\0')
  t.equal(await a.working.save(), undefined)
  for (const file of files) closeSync(file)
  await a.working.restore()
  t.same(textsIn(a.cwd), { 'train.py': 'code', 'last.pt': 'whole\0' })
})

t.test('a log that every trainer has open goes on when another one becomes the main one', async t => {
  const { node } = await submit(t)
  const [a, b] = [await node('a'), await node('b')]
  const log = openSync(join(b.cwd, 'history.txt'), 'a')
  t.teardown(() => closeSync(log))
  write(a.cwd, 'history.txt', 'one\n')
  await b.working.update(await a.working.save())
  writeSync(log, 'two\n')
  await a.working.update(await b.working.save())
  t.equal(readFileSync(join(a.cwd, 'history.txt'), 'utf8'), 'one\ntwo\n')
})

t.test('a snapshot does not copy large files again, and its chain stays near the size of the files', async t => {
  const { node, chain } = await submit(t)
  const a = await node('a')
  const large = new Uint8Array(2 ** 24 + 1)
  const sizes = () => chain().map(file => Math.round(statSync(file).size / large.length))
  write(a.cwd, 'model.pt', large)
  await a.working.save()
  for (let line = 0; line < 5; line++) {
    appendFileSync(join(a.cwd, 'train.log'), 'line\n')
    await a.working.save()
  }
  t.same(sizes(), [1, 0])
  for (const time of [1, 2, 3]) {
    utimesSync(join(a.cwd, 'model.pt'), time, time)
    await a.working.save()
    t.same(sizes(), [1])
  }
})

t.test('a node offers the chain of its newest complete snapshot, and any that is newer', async t => {
  const name = (...ids: number[]) => `snapshots/${ids.map(id => String(id).padStart(20, '0')).join('-')}.safetensors`
  const names = [name(1), name(2, 1), name(3, 1), name(5, 4)]
  const job = { files: new Map(), result: undefined, oldestKept: undefined, snapshotChain: snapshotChain(names) }
  t.same(job.snapshotChain, [name(1), name(3, 1)])
  t.same(
    names.filter(file => isOld(job, file)),
    [name(2, 1)]
  )
})

t.test("an argument in the user's project names the node's copy", async t => {
  const args = ['/srv/project/out', '--dir=/srv/project', '/srv/project-2/out', 'a=b', 'out']
  const local = ['/copy/out', '--dir=/copy', ...args.slice(2)]
  t.same(withLocalPaths(args, { origin: '/srv/project', cwd: '/copy' }), local)
  t.same(withLocalPaths(args, { origin: '/uploads/1/srv/project', cwd: '/copy' }, '/uploads/1'), local)
})
