// runs long
import {
  appendFileSync,
  closeSync,
  existsSync,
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
import { join } from 'node:path'
import t from 'tap'
import { privateFolderAt, withLocalPaths } from '../../../files/projects/index.ts'
import { isOld } from '../../../jobs/files/old-versions.ts'
import { snapshotChain } from '../../../jobs/records.ts'
import { submit, textsIn, write } from '../job.ts'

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

t.test('a large file is awaited, and the earlier version returns if it is lost on its way', async t => {
  const { node, offered, lines, tick } = await submit(t, { 'given.pt': 'given\0' })
  const [a, b] = [await node('a'), await node('b')]
  write(a.cwd, 'last.pt', 'first\0')
  const first = (await a.working.take())!
  await b.working.expect(first)
  t.equal(readFileSync(join(b.cwd, 'last.pt'), 'utf8'), '', 'the name exists')
  t.same(await b.working.changes(), { changed: [], removed: [] })
  const resolved = realpathSync(join(b.cwd, 'last.pt'))
  await b.working.update(first.id, { priority: 'background' })
  t.equal(readFileSync(resolved, 'utf8'), 'first\0')

  await tick()
  for (const name of ['last.pt', 'given.pt', 'new.pt']) write(a.cwd, name, 'second\0')
  await b.working.expect((await a.working.take())!)
  offered.delete([...offered.keys()].at(-1)!)
  const restarted = await node('b')
  await restarted.working.update()
  await t.rejects(restarted.working.update(restarted.working.awaitedId, { priority: 'background' }), /no node has it/)
  t.same(textsIn(b.cwd), { 'train.py': 'code', 'last.pt': 'first\0', 'given.pt': 'given\0' })
  for (const name of ['last.pt', 'given.pt', 'new.pt']) t.match(lines, [new RegExp(`last save of .*${name}.* was lost on its way to b`)])
})

for (const arrives of [true, false]) {
  t.test(`small files pass a large one, which then ${arrives ? 'arrives' : 'is lost alone'}`, async t => {
    const { project, node, offered, tick, fetch } = await submit(t)
    const [a, b] = [await node('a'), await node('b')]
    const save = async (files: Record<string, string | Uint8Array>) => {
      await tick()
      for (const [name, content] of Object.entries(files)) write(a.cwd, name, content)
      const difference = (await a.working.take())!
      await a.working.replicate()
      await b.working.expect(difference)
      return difference
    }
    await b.working.update((await save({ 'state.json': '0' })).id, { priority: 'background' })
    const before = new Set(offered.keys())
    const differences = [
      await save({ 'best.pt': new Uint8Array(9e6), 'state.json': '1' }),
      await save({ 'state.json': '2', 'new.txt': '2' })
    ]
    const { id } = differences[1]!
    await b.working.placeSmall(id)
    t.same(textsIn(b.cwd), { 'train.py': 'code', 'best.pt': '', 'state.json': '2', 'new.txt': '2' })
    t.same(await b.working.changes(), { changed: [], removed: [] })

    if (!arrives) for (const name of offered.keys()) if (!before.has(name)) offered.delete(name)
    const arrival = b.working.update(id, { priority: 'background' })
    if (arrives) return t.same(await arrival.then(() => textsIn(b.cwd)), textsIn(a.cwd))
    await t.rejects(arrival)
    const announced = differences.flatMap(({ changed }) => changed)
    const lost = await b.working.salvage(announced, ['project/last.pt', 'project/train.log'])
    await b.working.save()
    await b.working.noteLost(lost, {})
    t.same(b.working.stillLost(), ['project/best.pt', 'project/last.pt'])
    write(b.cwd, 'last.pt', 'again')
    await b.working.save()
    t.same(b.working.stillLost(), ['project/best.pt'])
    await fetch()
    t.same(textsIn(project), { 'train.py': 'code', 'state.json': '2', 'new.txt': '2', 'last.pt': 'again' })
  })
}

t.test("a trainer on the main trainer's node does not bring back what the script has removed meanwhile", async t => {
  const { node, lines } = await submit(t)
  const [main, other] = [await node('a'), await node('a')]
  write(main.cwd, 'epoch-1.pt', 'first\0')
  const saved = (await main.working.take())!
  await other.working.expect(saved)
  rmSync(join(main.cwd, 'epoch-1.pt'))
  await other.working.update(saved.id, { priority: 'background' })
  t.same([textsIn(main.cwd), lines], [{ 'train.py': 'code' }, []])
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
  t.equal(readFileSync(join(root, 'run-of-job/project-files/out/deep/model.pt'), 'utf8'), 'weights')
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
  await a.working.update(undefined, { changes: 'discard' })
  t.same(textsIn(a.cwd), { 'train.py': 'code', 'last.pt': 'whole\0' })
})

t.test('a restarted worker removes what the job has deleted meanwhile and nothing else, whatever the times of the files', async t => {
  const { node } = await submit(t)
  const [a, b] = [await node('a'), await node('b', { isExclusive: true })]
  const tomorrow = new Date(Date.now() + 86_400_000)
  write(a.cwd, 'checkpoint-1/model.pt', 'first\0')
  for (const path of ['checkpoint-1/model.pt', 'checkpoint-1']) utimesSync(join(a.cwd, path), tomorrow, tomorrow)
  await b.working.update(await a.working.save())
  write(b.cwd, 'download.bin', 'only here\0')
  utimesSync(join(b.cwd, 'download.bin'), 1, 1)
  await b.working.close()
  rmSync(join(a.cwd, 'checkpoint-1'), { recursive: true })
  write(a.cwd, 'checkpoint-2/model.pt', 'second\0')
  await a.working.save()

  const restarted = await node('b', { isExclusive: true })
  await restarted.working.update()
  t.same(textsIn(b.cwd), { 'train.py': 'code', 'download.bin': 'only here\0', 'checkpoint-2/model.pt': 'second\0' })
  t.notOk(existsSync(join(b.cwd, 'checkpoint-1')))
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
  // A text never becomes an object.
  const large = Buffer.alloc(2 ** 24 + 1, 'text\n')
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
  const local = ['/job/root/srv/project/out', '--dir=/job/root/srv/project', ...args.slice(2)]
  const folder = privateFolderAt('/job', '/srv/project')
  t.same(withLocalPaths(args, folder), local)
  t.same(withLocalPaths(['--data=/srv/shared/a'], { ...folder, shared: ['/srv/shared'] }), ['--data=/job/root/srv/shared/a'])
})
