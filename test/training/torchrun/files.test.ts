import { existsSync, readFileSync, readlinkSync, renameSync, rmSync, statSync, symlinkSync, truncateSync, utimesSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { changedPaths, mergeChanges } from '../../../files/merge/listings-core.ts'
import { PlainFolder } from '../../../files/merge/plain-folder.ts'
import { archiveOf, archiveOfFolder, extractArchive } from '../../../files/projects/archive.ts'
import type { Entry } from '../../../files/projects/entry.ts'
import { listFolder } from '../../../files/projects/listing.ts'
import { listProject, MAX_PROJECT_BYTES } from '../../../files/projects/project.ts'
import { writeAtomically } from '../../../system/disk/index.ts'
import { textsIn, write } from '../../files/job.ts'

const file = (path: string, modified = 0): Entry => ({ path, type: 'file', bytes: 1, modified })
const folder = (path: string): Entry => ({ path, type: 'folder', bytes: 0, modified: 0 })
const filesOf = (entries: Entry[]) => entries.filter(entry => entry.type === 'file').map(entry => entry.path)

async function* oneByte() {
  yield Uint8Array.of(1)
}

t.test('an archive keeps contents, times, empty folders and links', async t => {
  const root = t.testdir({ in: { 'é x': 'text', empty: {}, none: '', deep: { __metadata__: 'a'.repeat(100_000) } } })
  const [source, copy] = [join(root, 'in'), join(root, 'out')]
  utimesSync(join(source, 'é x'), 1000, 1000)
  symlinkSync(join(source, 'deep'), join(source, 'latest'))
  await extractArchive(archiveOfFolder(source, await listFolder(source)), copy)
  t.equal(readFileSync(join(copy, 'é x'), 'utf8'), 'text')
  t.equal(statSync(join(copy, 'é x')).mtimeMs, 1_000_000)
  t.equal(readFileSync(join(copy, 'none'), 'utf8'), '')
  t.equal(readlinkSync(join(copy, 'latest')), 'deep')
  t.equal(readFileSync(join(copy, 'latest/__metadata__')).length, 100_000)
  t.ok(existsSync(join(copy, 'empty')))
})

t.test('an archive cannot write outside its folder, and a truncated one is refused', async t => {
  const root = t.testdir()
  const link: Entry = { path: 'link', type: 'link', bytes: 0, modified: 0, target: '..' }
  for (const entries of [[file('../x')], [file('/x')], [link, file('link/x')]]) {
    await t.rejects(extractArchive(archiveOf(entries, oneByte), join(root, 'out')), /invalid entry/)
  }
  async function* onlyHeader() {
    yield (await archiveOf([file('x')], oneByte).next()).value
  }
  await t.rejects(extractArchive(onlyHeader(), join(root, 'out')), /truncated/)
  t.notOk(existsSync(join(root, 'x')))
})

t.test('a project leaves out ignored files, secrets and environments', async t => {
  const root = t.testdir({
    '.git': {},
    '.gitignore': '\uFEFF*.ckpt\r\n/app/data/\r\n',
    app: {
      '.meshignore': '!small.ckpt\nnotes/\n',
      '.env': '',
      '.env.local': '',
      'train.py': '',
      'small.ckpt': '',
      'large.ckpt': '',
      data: { x: '' },
      runs: { x: '' },
      notes: { x: '' },
      env: { 'pyvenv.cfg': '' },
      lib: { '.gitignore': '/local.py', 'local.py': '', data: { 'load.py': '', 'local.py': '' } }
    }
  })
  const expected = ['.meshignore', 'lib/.gitignore', 'lib/data/load.py', 'lib/data/local.py', 'small.ckpt', 'train.py']
  t.same(filesOf(await listProject(join(root, 'app'))), expected)
  t.same(filesOf(await listProject(join(root, 'app/data'))), ['x'], 'a project may be in an ignored folder')
  truncateSync(join(root, 'app/lib/data/load.py'), MAX_PROJECT_BYTES + 1)
  await t.rejects(listProject(join(root, 'app')), /of which lib has 100.*--share.*\.gitignore/)
})

t.test("a snapshot has what the nodes' folders would hold if they were one", async t => {
  const first = [
    [folder('a'), file('a/0'), file('same')],
    [folder('a'), file('a/1'), file('same')]
  ]
  const holders = mergeChanges(new Map(), [[], []], first)
  t.same(Object.fromEntries(holders), { a: 0, 'a/0': 0, 'a/1': 1, same: 0 })
  const second = [[file('same')], [folder('a'), file('a/1'), file('same', 1)]]
  t.same(Object.fromEntries(mergeChanges(holders, first, second)), { same: 1 }, 'deleting a folder deletes the shards of other nodes')
})

t.test('a growing log is no change', async t => {
  const at = (time: number) => ['train.log', 'runs/events.out.tfevents.1', 'model.pt'].map(path => file(path, time))
  t.same(changedPaths(at(0), at(1)), ['model.pt'])
})

t.test("a checkpoint folder gets the other nodes' files, and keeps its logs and its later changes", async t => {
  const root = t.testdir({ job: { new: { shard: 'of the job' }, same: 'of the job', later: 'of the job', 'a.log': 'of the job' } })
  const [source, archive, own] = [join(root, 'job'), join(root, 'archive'), new PlainFolder(join(root, 'saved'))]
  await writeAtomically(archive, archiveOfFolder(source, await listFolder(source)))
  for (const name of ['old/shard', 'same', 'later', 'a.log']) write(own.path, name, 'own')
  const listing = await listFolder(own.path)
  write(own.path, 'later', 'changed')
  const merged = await own.merge(archive, listing)
  t.same(textsIn(own.path), { 'new/shard': 'of the job', same: 'of the job', later: 'changed', 'a.log': 'own' })
  t.same(changedPaths(merged, await listFolder(own.path)), ['later'])
  t.notOk(existsSync(join(own.path, 'old')))
})

t.test('a checkpoint folder leaves out secrets, and names each once', async t => {
  const folder = t.testdir({ code: { '.env': 'KEY=1', token: `hf_${'a'.repeat(34)}`, 'train.py': '' }, 'last.pt': 'weights' })
  const named: string[] = []
  const own = new PlainFolder(folder, path => named.push(path))
  await own.scan()
  const paths = (await own.scan()).entries.map(({ path }) => path)
  t.same(paths, ['code', 'code/train.py', 'last.pt'])
  t.same(named, ['code/.env', 'code/token'])
  await t.rejects(own.read('code/.env', 0, 5), /is not in the checkpoint folder/)
})

t.test('a checkpoint folder notices a change that keeps the size and the time', async t => {
  const own = new PlainFolder(t.testdir())
  const save = async (text: string) => {
    write(own.path, 'next', text)
    utimesSync(join(own.path, 'next'), 1000, 1000)
    renameSync(join(own.path, 'next'), join(own.path, 'last.pt'))
    return (await own.scan()).entries
  }
  t.same(changedPaths(await save('one'), await save('two')), ['last.pt'])
})

t.test('a restart undoes every change in a checkpoint folder, and writes no intact file again', async t => {
  const long = 'a'.repeat(200_000)
  const job = { intact: 'x', damaged: long, cut: 'whole', file: 'x', step: { shard: 'x' }, linked: { shard: 'x' }, 'a.log': 'x' }
  const root = t.testdir({ job, outside: { shard: 'of the user' } })
  const [source, archive, own] = [join(root, 'job'), join(root, 'archive'), new PlainFolder(join(root, 'saved'))]
  for (const name of ['step', 'damaged']) utimesSync(join(source, name), 1000, 1000)
  await writeAtomically(archive, archiveOfFolder(source, await listFolder(source)))
  await own.restore(archive)
  const { ino } = statSync(join(own.path, 'intact'))
  for (const name of ['file', 'step', 'linked']) rmSync(join(own.path, name), { recursive: true })
  for (const name of ['file/inner', 'step', 'cut', 'a.log', 'new/deep/shard']) write(own.path, name, 'who')
  symlinkSync(join(root, 'outside'), join(own.path, 'linked'))
  write(own.path, 'damaged', `${long.slice(0, 30_000)}b${long.slice(30_001)}`)
  utimesSync(join(own.path, 'damaged'), 1000, 1000)
  await own.restore(archive)
  t.same(textsIn(own.path), textsIn(source))
  t.same([statSync(join(own.path, 'intact')).ino, statSync(join(own.path, 'step')).mtimeMs], [ino, 1_000_000])
  t.same(textsIn(join(root, 'outside')), { shard: 'of the user' })
  t.same(await own.restore(undefined), [])
})
