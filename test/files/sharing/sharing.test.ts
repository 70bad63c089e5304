import { chmodSync, mkdirSync, readFileSync, statSync, symlinkSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import t, { type Test } from 'tap'
import { withSharingAdvice } from '../../../files/sharing/advice.ts'
import {
  checkSparesProject,
  encodeManifest,
  FileTree,
  inPacks,
  listShared,
  outermost,
  readManifest,
  resolveShared,
  SourceTree
} from '../../../files/sharing/index.ts'
import { type KeptCopy, planCopyDeletions } from '../../../jobs/retention/shared-copies.ts'

function folderWith(t: Test, files: Record<string, string>): string {
  const root = t.testdir()
  for (const [name, text] of Object.entries(files)) {
    mkdirSync(dirname(join(root, name)), { recursive: true })
    writeFileSync(join(root, name), text)
  }
  return root
}

t.test('a value names a path, or else a revision in the Hugging Face cache', async t => {
  const [main, tagged] = ['a'.repeat(40), 'b'.repeat(40)]
  const model = 'hf/hub/models--lab--tiny'
  const refs = { [`${model}/refs/main`]: main, [`${model}/refs/v1`]: tagged }
  const cwd = folderWith(t, { ...refs, [`${model}/snapshots/${main}/x`]: '', [`${model}/snapshots/${tagged}/x`]: '', 'lab/data': '' })
  const resolve = (given: string) => resolveShared(given, { cwd, env: { HF_HOME: '~/hf', HOME: cwd } })
  t.equal(resolve('lab/data'), join(cwd, 'lab/data'))
  t.equal(resolve('lab/tiny'), join(cwd, model, 'snapshots', main))
  for (const revision of ['v1', tagged]) t.equal(resolve(`lab/tiny@${revision}`), join(cwd, model, 'snapshots', tagged))
  for (const given of ['lab/tiny@v2', 'lab/other', './typo']) t.throws(() => resolve(given), { exitCode: 2, message: /no file or folder/ })
  t.same(outermost(['/a/b', '/a', '/ab', '/a']), ['/a', '/ab'])
  t.throws(() => checkSparesProject(['/srv'], '/srv/project'), /whole project/)
})

t.test('a listing follows links, and reports what it leaves out', async t => {
  const root = folderWith(t, { 'data/.zarray': '', 'data/.env': '', 'data/token': '', 'other/x': 'x', 'huggingface/token': 'secret' })
  const data = join(root, 'data')
  symlinkSync('../other', join(data, 'linked'))
  symlinkSync('../huggingface/token', join(data, 'key'))
  symlinkSync('nowhere', join(data, 'broken'))
  const { files, warning } = await listShared(data)
  t.same(
    files.map(file => file.name),
    ['data/.zarray', 'data/linked/x', 'data/token']
  )
  t.match(warning, /data\/\.env .*data\/broken .*data\/key/)
  await t.rejects(listShared(join(root, 'huggingface/token')), /cannot be shared/)
  await t.rejects(listShared(data, { roots: [data] }), /outside this node's data roots/)
  symlinkSync('.', join(data, 'loop'))
  await t.rejects(listShared(data), { exitCode: 2, message: /data\/loop leads back/ })
})

t.test('a new file changes at most two packs of many', async t => {
  const file = (name: string) => ({ name, bytes: 20_000, modified: 0, executable: false })
  const files = Array.from({ length: 10_000 }, (_, index) => file(`data/${index}.jpg`))
  const before = new Set(Array.from(inPacks(files), pack => JSON.stringify(pack)))
  const after = [...inPacks(files.toSpliced(10, 0, file('data/new.jpg')))]
  t.equal(after.flat().length, 10_001)
  t.ok(before.size > 30)
  t.ok(after.filter(pack => !before.has(JSON.stringify(pack))).length <= 2)
})

t.test('a copy has the content of its source, and shows a later write', async t => {
  const root = folderWith(t, { 'data/a\n\u2028': 'one', 'data/b': '', 'data/c/run': 'three' })
  chmodSync(join(root, 'data/c/run'), 0o755)
  const { folders, files } = await listShared(join(root, 'data'))
  const [source, original] = [new SourceTree(root), { cid: 'x', bytes: 8, files }]
  writeFileSync(join(root, 'manifest'), [...encodeManifest({ folders, packs: [original] })].join(''))
  const manifest = await readManifest(join(root, 'manifest'))
  const [tree, pack] = [new FileTree(join(root, 'copy')), manifest.packs[0]!]
  await tree.makeFolders(manifest.folders)
  await tree.unpack(pack, await source.read(original))
  for (const { name } of files) t.same(readFileSync(tree.pathOf(name)), readFileSync(join(root, name)))
  t.equal(statSync(tree.pathOf('data/c/run')).mode & 0o700, 0o500)
  for (let offset = 0; offset < 8; offset++) t.equal(String(await tree.read(pack, offset, 3)), 'onethree'.slice(offset, offset + 3))
  t.equal(await tree.findChanged(pack.files), undefined)

  chmodSync(tree.pathOf('data/c/run'), 0o644)
  for (const name of ['data/c/run', 'data/c/new']) writeFileSync(tree.pathOf(name), 'THREE')
  t.match(await tree.findChanged(pack.files), { name: 'data/c/run' })
  t.same(await tree.findAdded(manifest), ['data/c/new'])
  await t.rejects(tree.read(pack), /has changed/, 'it is not sent to other nodes')
  writeFileSync(join(root, 'data/c/run'), 'longer')
  await t.rejects(source.read(original), { exitCode: 2, message: /changed while --share read it/ })
})

t.test('a manifest with a name outside its folder, or of a later format, is refused', async t => {
  const path = join(t.testdir(), 'manifest')
  for (const line of [
    '../x',
    '/x',
    { cid: 'x', files: [['a/../../x', 1, 0, false]] },
    { cid: '../x', files: [['a', 1, 0, false]] },
    { formatVersion: 2 }
  ]) {
    writeFileSync(path, `${JSON.stringify(line)}\n`)
    await t.rejects(readManifest(path), { name: 'MalformedError' })
  }
})

t.test('copies are deleted by the rules of retention, unless they are in use or pinned', async t => {
  const copy = (path: string, hours: number, rest: Partial<KeptCopy> = {}): KeptCopy => ({
    path,
    used: -hours * 3_600_000,
    bytes: 30,
    jobs: ['job'],
    isComplete: true,
    ...rest
  })
  const copies = [
    copy('/new', 1),
    copy('/new', 2),
    copy('/new', 3, { owner: 'bob' }),
    copy('/orphan', 4, { jobs: [] }),
    copy('/surplus', 5),
    copy('/old', 25, { bytes: 0 }),
    copy('/pinned', 25, { kept: 'pinned' }),
    copy('/queued', 25, { kept: 'in use' })
  ]
  const plan = planCopyDeletions(copies, { maxAgeMs: 86_400_000, maxBytes: 100, maxJobs: 9 }, 20, 0)
  t.same(
    plan.map(({ copy }) => copies.indexOf(copy)),
    [1, 3, 4, 5]
  )
  t.match(
    plan.map(({ reason }) => reason),
    [/newer/, /jobs have been deleted/, /max-size/, /max-age/]
  )
})

t.test('only an error about missing data names the flag', async t => {
  t.match(withSharingAdvice("OSError: We couldn't connect to 'https://huggingface.co' to load the files"), /--share NAME/)
  t.match(withSharingAdvice("FileNotFoundError: Couldn't find any class folder in data."), /data; .*--share PATH/)
  t.equal(withSharingAdvice('KeyError: 3'), 'KeyError: 3')
})
