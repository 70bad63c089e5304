// starts processes
import { readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { withUpload } from '../../cli/upload/job.ts'
import { extractArchive } from '../../files/projects/index.ts'
import { withReplaced } from '../../jobs/index.ts'
import { packRequirements } from '../../jobs/python/index.ts'
import { UPLOAD_PREFIX } from '../../node/service-types.ts'
import { checkModel, type JobSpec } from '../../training/index.ts'
import { bundlePlugin } from '../../training/plugins/index.ts'
import { TestWorld } from './world.ts'

/** Uploads a job's files from `folder/home` to `folder/node`, deletes the originals, and returns the node's specification and files. */
async function transfer(folder: string, given: Partial<JobSpec> & { kind?: string }) {
  const { spec, upload } = await withUpload(given)
  const root = join(folder, 'node', UPLOAD_PREFIX)
  const entries = await extractArchive(upload!, root)
  rmSync(join(folder, 'home'), { recursive: true })
  const files = entries.filter(({ type }) => type === 'file').map(({ path }) => `/${path}`.slice(join(folder, 'home/').length))
  return { spec: withReplaced(spec, `${UPLOAD_PREFIX}/`, `${root}/`) as JobSpec, files: files.sort() }
}

function homeWith(t: Test, files: Parameters<Test['testdir']>[0] & object) {
  const folder = t.testdir({ home: files } as never)
  return { folder, at: (name: string) => join(folder, 'home', name) }
}

t.test('a built-in model on built-in data uploads nothing', async t => {
  const spec = { model: 'lenet', data: 'digits', shareData: true }
  t.same(await withUpload(spec), { spec })
})

t.test('an ONNX model arrives without the other files of its folder', async t => {
  const { folder, at } = homeWith(t, { 'notes.txt': 'private' })
  const world = new TestWorld()
  t.teardown(() => world.close())
  t.equal(await world.mesh('model', 'convert', 'mlp', at('net.onnx')), 0, world.stderr.text)
  const { spec, files } = await transfer(folder, { model: at('net.onnx') })
  t.same(files, ['net.onnx'])
  await t.resolves(checkModel(spec))
})

t.test('a Caffe solver finds its net, which it names by an absolute path', async t => {
  const { folder, at } = homeWith(t, { nets: { 'net.prototxt': 'name: "net"\nlayer { name: "data" type: "Input" top: "data" }\n' } })
  writeFileSync(at('solver.prototxt'), `net: "${at('nets/net.prototxt')}"\nbase_lr: 0.1\nmax_iter: 1\nlr_policy: "fixed"\n`)
  const { spec, files } = await transfer(folder, { model: at('solver.prototxt') })
  t.same(files, ['net.prototxt', 'solver.prototxt'])
  await t.resolves(checkModel(spec))
})

t.test('a plug-in and requirements arrive with the files that they name', async t => {
  const { folder, at } = homeWith(t, {
    'mine.ts': "export { default } from './part.ts'",
    'part.ts': "export default 'from the other file'",
    'requirements.txt': '-r more.txt',
    'more.txt': 'numpy'
  })
  const { spec } = await transfer(folder, { model: 'mlp', strategy: at('mine.ts'), requirements: at('requirements.txt') })
  t.match(bundlePlugin({ kind: 'strategy', reference: spec.strategy }).code, 'from the other file')
  await extractArchive(await packRequirements(spec.requirements!), join(folder, 'unpacked'))
  t.equal(readFileSync(join(folder, 'unpacked', 'more.txt'), 'utf8'), 'numpy')
})

t.test('data is uploaded only with shareData, and then only the files that it names', async t => {
  const { folder, at } = homeWith(t, { 'a1.csv': '', 'a2.csv': '', 'b.csv': '', 'test.csv': '' })
  const data = `${at('a*.csv')}?test-data=${at('test.csv')}`
  t.same(await withUpload({ model: 'mlp', data }), { spec: { model: 'mlp', data } })
  const { spec, files } = await transfer(folder, { model: 'mlp', data, shareData: true })
  t.same(files, ['a1.csv', 'a2.csv', 'test.csv'])
  t.equal(spec.data.split(UPLOAD_PREFIX).length, 3)
})
