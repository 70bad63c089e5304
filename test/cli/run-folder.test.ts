// starts processes
import { execFileSync } from 'node:child_process'
import { chmodSync, existsSync, mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { NotFoundError } from '../../common/index.ts'
import { listProject } from '../../files/projects/index.ts'
import { jobSpec } from '../../library/job-spec.ts'
import { earlierRun, RunFolder, readConfig } from '../../library/run-folder.ts'
import type { JobEvent } from '../../node/service-types.ts'
import { type FakeFile, FakeNode, goodFiles, goodRun } from './fake-node.ts'

const spec = jobSpec({ model: 'lenet', data: 'digits' }, '/')
const wrong = { name: 'InvalidParametersError', exitCode: 2 }

function base(t: Test): string {
  const path = mkdtempSync(join(tmpdir(), 'gm-'))
  t.teardown(() => rmSync(path, { recursive: true, force: true }))
  return path
}

function node(path: string, files: FakeFile[]): FakeNode {
  return new FakeNode({ stateDir: join(path, 'state'), files })
}

t.test('a run leaves its configuration, metrics, checkpoints and model', async t => {
  const path = base(t)
  const out = join(path, 'a', 'b')
  const folder = RunFolder.create(out)
  folder.writeConfig({ job: 'job-1', spec, version: '1' })
  for (const event of goodRun()) folder.append(event)
  folder.append({ type: 'log', level: 'info', message: 'chatter', node: 'n' })
  await folder.sync(node(path, goodFiles), 'job-1')
  folder.close()
  t.same(JSON.parse(readFileSync(join(out, 'config.json'), 'utf8')), { formatVersion: 1, job: 'job-1', spec, version: '1' })
  const lines = readFileSync(join(out, 'metrics.jsonl'), 'utf8').trim().split('\n')
  t.same(
    lines.map(line => JSON.parse(line)),
    goodRun()
  )
  t.equal(readFileSync(join(out, 'model.onnx'), 'utf8'), 'a model')
  t.same(readdirSync(join(out, 'checkpoints', '000004')).sort(), ['manifest.json', 'model.safetensors'])
  t.same(
    readdirSync(out).sort(),
    ['.gitignore', 'checkpoints', 'config.json', 'metrics.jsonl', 'model.onnx', 'tensorboard'],
    'and nothing temporary'
  )
})

t.test("Git ignores a new run folder, but not a folder that has the user's files, and a script still gets the run's model", async t => {
  const path = base(t)
  execFileSync('git', ['init', '--quiet'], { cwd: path })
  mkdirSync(join(path, 'mine'))
  writeFileSync(join(path, 'mine/notes'), '')
  for (const name of ['new', 'mine']) {
    const folder = RunFolder.create(join(path, name))
    folder.writeConfig({ job: 'job-1', spec })
    await folder.sync(node(path, goodFiles), 'job-1')
    folder.close()
  }
  const status = execFileSync('git', ['status', '--porcelain', 'new', 'mine'], { cwd: path, encoding: 'utf8' })
  t.equal(status, '?? mine/\n')
  t.ok((await listProject(path)).some(entry => entry.path === 'new/model.onnx'))
})

t.test('--own-results includes --skip-model, and a resumed run gives up both if either is negated', async t => {
  const script = { ...spec, model: 'train.py', engine: 'pytorch', scriptArgs: [] }
  const earlier = jobSpec({ ownResults: true }, '/', script)
  t.has(jobSpec({}, '/', earlier), { ownResults: true, skipModel: true })
  for (const flags of [{ ownResults: false }, { skipModel: false }])
    t.match(jobSpec(flags, '/', earlier), { ownResults: undefined, skipModel: undefined })
  t.throws(() => jobSpec({ ownResults: true, skipModel: false }, '/', script), { ...wrong, message: /give one of the two/ })
})

t.test('a folder that this user may not write to is one line', t => {
  const path = base(t)
  chmodSync(path, 0o555)
  // What stops others does not stop root.
  const root = process.getuid?.() === 0
  if (root) process.seteuid?.(65_534)
  try {
    t.throws(() => RunFolder.create(join(path, 'out')), { ...wrong, message: /^the folder \S+out cannot be written: EACCES/ })
  } finally {
    if (root) process.seteuid?.(0)
  }
  t.end()
})

t.test('what has been fetched is fetched once, and the manifest of a checkpoint last', async t => {
  const path = base(t)
  const folder = RunFolder.create(join(path, 'out'))
  t.teardown(() => folder.close())
  const service = node(path, goodFiles)
  await folder.sync(service, 'job-1')
  await folder.sync(service, 'job-1')
  t.equal(service.calls.length, 3)
  t.equal(service.calls.at(-1), 'file checkpoints/000004/manifest.json')
})

t.test('an old checkpoint that was removed since it was listed is passed over; a file that is still listed is not', async t => {
  const folder = RunFolder.create(join(base(t), 'out'))
  t.teardown(() => folder.close())
  const files = [{ name: 'checkpoints/1/manifest.json', text: '{}' }, ...goodFiles]
  const service = node(base(t), files)
  const whole = service.file.bind(service)
  service.file = async function* (job, name) {
    if (name === files[0]?.name) throw new Error('no such file')
    yield* whole(job, name)
  }
  await t.rejects(folder.sync(service, 'job-1'), { message: 'no such file' })
  const listed = service.files.bind(service)
  service.files = async job => {
    service.files = async () => (await listed(job)).slice(1)
    return await listed(job)
  }
  t.equal((await folder.sync(service, 'job-1')).length, goodFiles.length)
})

t.test('a checkpoint that no live node holds whole is left out and told of once, and what is behind it comes', async t => {
  const path = base(t)
  const folder = RunFolder.create(join(path, 'out'))
  t.teardown(() => folder.close())
  const away = ['manifest.json', 'state.safetensors'].map(part => ({ name: `checkpoints/000002/${part}`, text: part }))
  const service = node(path, [...away, ...goodFiles])
  const whole = service.file.bind(service)
  service.file = async function* (job, name) {
    if (name === 'checkpoints/000002/state.safetensors') throw new NotFoundError(`no live node holds ${name}`)
    yield* whole(job, name)
  }
  const told: string[] = []
  const warn = (message: string) => told.push(message)
  await folder.sync(service, 'job-1', { warn })
  t.equal((await folder.finish(service, 'job-1', true, { warn })).length, goodFiles.length)
  t.match(told, [/^checkpoints\/000002 of job job-1 is left out/])
  t.equal(told.length, 1)
  t.same(readdirSync(join(folder.path, 'checkpoints', '000002')), [], 'nor is there a manifest without its tensors')
  t.ok(existsSync(join(folder.path, 'model.onnx')))
})

t.test('the shards of a resumed run replace the weights that its earlier job wrote in one file', async t => {
  const folder = RunFolder.create(join(base(t), 'out'))
  t.teardown(() => folder.close())
  mkdirSync(join(folder.path, 'pretrained'))
  for (const name of ['model.safetensors', 'notes.txt']) writeFileSync(join(folder.path, 'pretrained', name), '')
  const shards = ['model-00001-of-00001.safetensors', 'model.safetensors.index.json']
  await folder.finish(node(base(t), [...goodFiles, ...shards.map(name => ({ name: `pretrained/${name}`, text: name }))]), 'job-1', true)
  t.same(readdirSync(join(folder.path, 'pretrained')).sort(), [...shards, 'notes.txt'])
})

t.test('a job whose model does not come is not taken for done', async t => {
  const folder = RunFolder.create(join(base(t), 'out'))
  t.teardown(() => folder.close())
  const wait = setTimeout
  t.intercept(globalThis, 'setTimeout', { value: (callback: () => void, delay: number) => wait(callback, delay === 500 ? 0 : delay) })
  const finished = folder.finish(node(base(t), goodFiles.slice(0, 2)), 'job-1', true)
  await t.rejects(finished, { name: 'NotFoundError', message: /no live node has its model/ })
})

t.test('a file that comes short leaves nothing, and no checkpoint to resume from', async t => {
  const path = base(t)
  const out = join(path, 'out')
  const folder = RunFolder.create(out)
  t.teardown(() => folder.close())
  const service = node(path, goodFiles)
  const whole = service.file.bind(service)
  service.file = async function* (job, name) {
    if (name.endsWith('.safetensors')) yield Buffer.from('wei')
    else yield* whole(job, name)
  }
  await t.rejects(folder.sync(service, 'job-1'), { name: 'MalformedError', message: /19 bytes, but 3/ })
  t.same(readdirSync(join(out, 'checkpoints', '000004')), [])
  t.equal(folder.checkpoint, undefined)
  service.file = async function* () {
    for (;;) yield Buffer.alloc(1000)
  }
  await t.rejects(folder.sync(service, 'job-1'), { name: 'MalformedError' }, 'nor does one that never ends')
})

t.test('no name of a file leads out of the folder or onto what this side writes', async t => {
  const path = base(t)
  const names = ['../x', '/etc/x', 'a/../../x', '.ssh/x', 'a//b', 'config.json', 'metrics.jsonl', 'a\\b', 'a/b\0', '', 'x/'.repeat(9) + 'x']
  for (const name of names) {
    const folder = RunFolder.create(join(path, 'out'))
    await t.rejects(folder.sync(node(path, [{ name, text: 'x' }]), 'job-1'), { name: 'MalformedError', message: /may not be called/ }, name)
    folder.abandon()
  }
})

t.test('a folder that holds another run, or cannot be written, is refused', async t => {
  const path = base(t)
  const out = join(path, 'out')
  const folder = RunFolder.create(out)
  folder.writeConfig({ job: 'job-1', spec })
  folder.close()
  t.throws(() => RunFolder.create(out), { ...wrong, message: /holds another run.*--resume/ })
  t.throws(() => RunFolder.create(out, { job: 'job-2' }), wrong)
  RunFolder.create(out, { job: 'job-1' }).close()
  const file = join(path, 'file')
  writeFileSync(file, '')
  t.throws(() => RunFolder.create(file), { ...wrong, message: /not a folder/ })
  t.throws(() => RunFolder.create(join(file, 'below')), { ...wrong, message: /cannot be written/ })
  // A file system that says of a folder's existing parent that it is missing.
  if (existsSync('/proc/self')) t.throws(() => RunFolder.create('/proc/gradmesh/below'), { ...wrong, message: /cannot be written/ })
})

t.test('a folder is taken before its run begins, and a run without --out takes the next', async t => {
  const path = join(base(t), 'run')
  const runs = [1, 2, 3].map(() => RunFolder.createNext(path))
  t.same(
    runs.map(run => run.path),
    [path, `${path}-2`, `${path}-3`]
  )
  t.throws(() => RunFolder.create(path), { ...wrong, message: /is starting.*another --out/ })
  for (const run of runs) run.abandon()
  RunFolder.create(path).close()
})

t.test('fetching the job that a run was resumed as keeps the metrics of its earlier part', async t => {
  const path = join(base(t), 'run')
  const events = ['job-1', 'job-2'].map(job => ({ type: 'resumed', job }) as const)
  const folder = RunFolder.create(path)
  folder.writeConfig({ job: 'job-2', spec })
  // More than is read at a time, with characters of several bytes.
  const long: JobEvent = { type: 'paused', job: 'job-1', missing: [], message: 'größer '.repeat(1000) }
  for (let i = 0; i < 300; i++) folder.append(long)
  for (const event of events) folder.append(event)
  folder.close()
  const fetched = RunFolder.create(path, { job: 'job-2' })
  fetched.append(events[1]!)
  fetched.close()
  const kept = [...Array<JobEvent>(300).fill(long), ...events]
  t.ok(readFileSync(join(path, 'metrics.jsonl'), 'utf8') === kept.map(event => `${JSON.stringify(event)}\n`).join(''))
})

t.test('a run that never began leaves nothing', async t => {
  const path = base(t)
  RunFolder.create(join(path, 'out')).abandon()
  t.equal(existsSync(join(path, 'out')), false)
  mkdirSync(join(path, 'mine'))
  writeFileSync(join(path, 'mine', 'notes'), '')
  RunFolder.create(join(path, 'mine')).abandon()
  t.same(readdirSync(join(path, 'mine')), ['notes'])
})

t.test('the newest complete checkpoint is the one to resume from', async t => {
  const path = base(t)
  t.throws(() => earlierRun(path), { ...wrong, message: /is not a run folder/ })
  writeFileSync(join(path, 'config.json'), '[]')
  t.throws(() => earlierRun(path), { ...wrong, message: /not the configuration/ })
  writeFileSync(join(path, 'config.json'), JSON.stringify({ job: 'job-1', spec }))
  t.throws(() => earlierRun(path), { ...wrong, message: /no complete checkpoint/ })
  for (const [name, complete] of [
    ['000009', true],
    ['000100', true],
    ['000200', false]
  ] as const) {
    mkdirSync(join(path, 'checkpoints', name), { recursive: true })
    if (complete) writeFileSync(join(path, 'checkpoints', name, 'manifest.json'), '{}')
  }
  t.match(earlierRun(path), { checkpoint: join(path, 'checkpoints', '000100'), config: { job: 'job-1', spec } })
})

t.test('a run folder without a version is read, and one of a newer version is refused', async t => {
  const out = base(t)
  const read = (formatVersion?: number) => {
    writeFileSync(join(out, 'config.json'), JSON.stringify({ formatVersion, job: 'job-1', spec }))
    return readConfig(out)
  }
  t.match(read(), { job: 'job-1' })
  t.throws(() => read(2), { exitCode: 2, message: /config\.json has format version 2/ })
})
