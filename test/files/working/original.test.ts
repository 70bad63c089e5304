// starts processes
import { execFileSync } from 'node:child_process'
import {
  appendFileSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  realpathSync,
  renameSync,
  rmSync,
  statSync,
  symlinkSync,
  truncateSync
} from 'node:fs'
import { dirname, join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import t from 'tap'
import { pairPaths, scriptFolders } from '../../../files/index.ts'
import {
  archiveOfFolder,
  commitOf,
  HELD,
  openPrivateFolder,
  ownFolders,
  readReceipt,
  withLocalPaths,
  writeReceipt
} from '../../../files/projects/index.ts'
import { writeAtomically } from '../../../system/disk/index.ts'
import { submit, submitAgain, textsIn, write } from '../job.ts'

const HOME = { hasOriginal: true }

t.test("a joiner's start-up undoes nothing, and its dated folder stands for the job's", async t => {
  const { project, node, fetch, tick } = await submit(t)
  const [a, b] = [await node('a', HOME), await node('b')]
  for (const name of ['out/best', 'log', 'monday/config']) write(a.cwd, name, 'first')
  await b.working.update(await a.working.save())
  await tick()
  rmSync(join(b.cwd, 'out'), { recursive: true })
  for (const name of ['log', 'scratch', 'tuesday/config']) write(b.cwd, name, 'joiner')
  await b.working.link(pairPaths({ call: ['tuesday'] }, { call: ['monday'] }), false)
  await b.working.update(b.working.snapshot.id, { changes: 'ignore' })
  write(b.cwd, 'tuesday/path', join(b.cwd, 'tuesday/config'))
  await b.working.save()
  await fetch()
  const path = join(b.project, 'monday/config')
  t.same(textsIn(project), { 'train.py': 'code', 'out/best': 'first', log: 'first', 'monday/config': 'first', 'monday/path': path })
})

t.test('earlier files that the script deletes or renames move to replaced-files, unless the user has edited them', async t => {
  const files = { '.gitignore': 'ignored', old: { a: 'a', edited: 'b' }, ignored: { large: '' } }
  const { project, out, node, fetch, lines } = await submit(t, files)
  truncateSync(join(project, 'ignored/large'), 17e6)
  const [a, b] = [await node('a', HOME), await node('b')]
  write(project, 'old/edited', 'mine')
  rmSync(join(a.cwd, 'old'), { recursive: true })
  renameSync(join(a.cwd, 'ignored'), join(a.cwd, 'backup'))
  await b.working.update(await a.working.save())
  await fetch()
  t.same(Object.keys(textsIn(b.cwd)).sort(), ['backup/large', 'train.py'])
  t.same([textsIn(join(project, 'old')), textsIn(join(out, 'replaced-files'))], [{ edited: 'mine' }, { 'old/a': 'a' }])
  t.equal(statSync(join(project, 'backup/large')).size, 17e6)
  t.match(lines, [/has deleted old\/a;/, /the deletion of old\/edited/])
})

t.test('a file that the script moves away and back returns to the project', async t => {
  const { project, node, fetch } = await submit(t, { config: 'mine' })
  const { cwd, working } = await node('a', HOME)
  for (const [from, to] of [
    ['config', 'aside'],
    ['aside', 'config']
  ]) {
    renameSync(join(cwd, from), join(cwd, to))
    await working.save()
    await fetch({ hasEnded: false })
    t.same(textsIn(project), { 'train.py': 'code', [to]: 'mine' })
  }
})

t.test('an argument names the private folder also if the job has delivered that path already', async t => {
  const { project, node } = await submit(t)
  const home = await node('a', HOME)
  write(project, 'out/best', 'delivered')
  t.same(withLocalPaths([join(project, 'out')], home), [join(home.cwd, 'out')])
})

t.test('a script gets the file that it awaits, but none of a step that it has yet to run', async t => {
  const { node, lines } = await submit(t)
  const [a, b] = [await node('a', HOME), await node('b')]
  write(a.cwd, 'large', 'first')
  const first = (await a.working.take({ generation: 1 }))!
  await b.working.expect(first)
  write(a.cwd, 'next/state', 'second')
  const second = await a.working.save({ generation: 1 })
  await b.working.update(first.id, { priority: 'background', isReached: id => id === first.id })
  t.same(textsIn(b.cwd), { 'train.py': 'code', large: 'first' })
  await b.working.update(second)
  t.same([textsIn(b.cwd), lines], [textsIn(a.cwd), []])
})

t.test('a project has the same private path in each job, which leads to the project between jobs', async t => {
  const first = await submit(t)
  const [a, beside] = [await first.node('a', HOME), await (await submitAgain(first.root, 'beside')).node('a', HOME)]
  t.not(beside.cwd, a.cwd)
  const record = { job: 'job', submitted: first.since, spec: { project: first.project } }
  await scriptFolders.cleanUp(record, { folder: a.folder, hasEnded: true, isSubmitter: true, log: t.fail })
  t.equal(realpathSync(a.cwd), first.project)
  rmSync(beside.folder, { recursive: true })
  t.equal((await (await submitAgain(first.root, 'next')).node('a', HOME)).cwd, a.cwd)
  t.equal(realpathSync(beside.cwd), first.project, 'the place of a deleted job is free too')
  t.same(textsIn(first.project), { 'train.py': 'code' })
})

t.test("of the ignored files that the original reads, only an earlier job's results follow", async t => {
  const first = await submit(t, { '.gitignore': '*.bin', 'secret.bin': 'private' })
  const earlier = await first.node('a', HOME)
  for (const name of ['last.bin', 'unread.bin', 'same.bin']) write(earlier.cwd, name, 'result')
  await earlier.append('secret.bin', ' line')
  await earlier.working.save()
  await first.fetch()
  const { node, fetch, lines } = await submitAgain(first.root, 'second')
  const [{ cwd, working }, away] = [await node('a', HOME), await node('b')]
  for (const name of ['train.py', 'last.bin', 'secret.bin']) working.journal.add('opened', join(cwd, name))
  working.sideEffects.send((await working.sideEffects.reads.take(working.snapshot)).filter(read => read.isResult))
  await away.working.update(await working.save())
  t.same(textsIn(away.cwd), { 'train.py': 'code', 'last.bin': 'result' })
  for (const name of ['last.bin', 'unread.bin']) write(away.cwd, name, 'next')
  write(away.cwd, 'same.bin', 'result')
  await away.working.save()
  await fetch()
  t.match(lines.at(-1), /could not see the earlier unread.bin, same.bin;.*--share/)
})

t.test('an ignored folder is named if the script goes on in it on another machine', async t => {
  const { node, fetch, lines } = await submit(t, { '.gitignore': 'out', out: { 'epoch-0': 'earlier' } })
  const [home, away] = [await node('a', HOME), await node('b')]
  await ownFolders(home.cwd, 'out', home.working.journal)
  write(home.cwd, 'out/epoch-1', 'first')
  await away.working.update(await home.working.save())
  await away.working.update(away.working.snapshot.id, { changes: 'ignore' })
  write(away.cwd, 'out/epoch-2', 'second')
  await away.working.save()
  await fetch()
  t.match(lines, [/could not see the earlier files in out;/])
})

t.test('an ignored folder is named if the script replaces its only file', async t => {
  const { node, fetch, lines } = await submit(t, { '.gitignore': 'out', out: { log: 'earlier' } })
  const { cwd, working } = await node('b')
  for (const name of ['out/log', 'out/summary-of-log']) write(cwd, name, 'again')
  await working.save()
  await fetch()
  t.match(lines.at(-1), /could not see the earlier out\/log, files in out;/)
})

t.test('an ignored folder is named if the script makes one of its subfolders again', async t => {
  const { node, fetch, lines } = await submit(t, { '.gitignore': 'out', out: { first: { log: 'earlier' } } })
  const { cwd, working } = await node('b')
  write(cwd, 'out/first/log', 'again')
  await working.save()
  await fetch()
  t.match(lines.at(-1), /could not see the earlier out\/first\/log, files in out, files in out\/first;/)
})

t.test('a folder that has arrived in part is named, and one that has arrived whole is not', async t => {
  const folders = { out: { '0': { log: 'earlier' }, total: '1000' }, mixed: { a: 'a', 'b.bin': 'b' }, whole: { a: 'a', b: 'b' } }
  const { node, fetch, lines } = await submit(t, { '.gitignore': 'out\n*.bin', ...folders })
  const { cwd, working } = await node('b')
  for (const name of ['out/1/log', 'mixed/a', 'whole/a']) write(cwd, name, 'new')
  await working.save()
  await fetch()
  t.match(lines.at(-1), /could not see the earlier files in mixed, files in out;/)
})

t.test("a saved path leads to the job's dated folder if the script has spelled it through a link", async t => {
  const { project, node, fetch } = await submit(t, { store: { about: '' }, out: t.fixture('symlink', 'store') })
  const [a, b] = [await node('a', HOME), await node('b')]
  write(a.cwd, 'out/monday/config', 'first')
  await b.working.update(await a.working.save())
  write(b.cwd, 'out/tuesday/config', 'joiner')
  await b.working.link([['store/tuesday', 'store/monday']], false)
  await b.working.update(b.working.snapshot.id, { changes: 'ignore' })
  write(b.cwd, 'out/tuesday/path', join(b.cwd, 'out/tuesday'))
  await b.working.save()
  await fetch()
  t.equal(readFileSync(join(project, 'store/monday/path'), 'utf8'), join(b.project, 'out/monday'))
})

t.test('jobs keep their numbered folder if no file collides, or if an argument names it', async t => {
  const first = await submit(t)
  for (const [seed, job] of [first, await submitAgain(first.root, 'second')].entries()) {
    const a = await job.node('a', { args: ['--out=run1'] })
    for (const name of [`exp1/${seed}`, `run1/${seed}`]) write(a.cwd, name, '')
    await a.append('run1/table', `${seed}\n`)
    await a.working.save()
    await job.fetch()
  }
  t.same(textsIn(first.project), { 'train.py': 'code', 'exp1/0': '', 'exp1/1': '', 'run1/0': '', 'run1/1': '', 'run1/table': '0\n1\n' })
})

t.test('appended bytes arrive whole in a binary file, and once after an interrupted delivery', async t => {
  const { project, node, fetch } = await submit(t, { records: '\0', log: 'old\n' })
  const a = await node('a')
  await a.append('records', '\n\0')
  await a.working.save()
  await fetch({ hasEnded: false })
  t.equal(readFileSync(join(project, 'records'), 'utf8'), '\0\n\0')
  await a.append('log', 'one\ntwo\n')
  await a.working.save()
  await writeReceipt(project, 'job', { ...(await readReceipt(project, 'job')), appending: { path: 'log', at: 4, from: 4 } })
  appendFileSync(join(project, 'log'), 'one\ntw')
  await fetch()
  t.equal(readFileSync(join(project, 'log'), 'utf8'), 'old\none\ntwo\n')
})

for (const mode of ['delete', 'wal']) {
  t.test(`an open database goes on with the main trainer's rows in the journal mode ${mode}`, async t => {
    const { node, tick } = await submit(t)
    const [a, b] = [await node('a'), await node('b')]
    const connect = ({ cwd, working }: typeof a, row: number) => {
      const database = new DatabaseSync(join(cwd, 'db'))
      t.teardown(() => database.close())
      database.exec(`pragma journal_mode = ${mode}; create table rows (x); insert into rows values (${row})`)
      for (const name of ['db', 'db-wal']) working.journal.add('held', join(cwd, name), HELD.binary)
      return database
    }
    connect(a, 1)
    await tick()
    const database = connect(b, 9)
    await b.working.update(await a.working.save())
    await b.working.update(b.working.snapshot.id, { changes: 'ignore' })
    database.exec('insert into rows values (2)')
    t.equal(database.prepare('select group_concat(x) as x from rows').get()!.x, '1,2')
  })
}

t.test('after a cut in an asynchronous job, only the files of the original count', async t => {
  const { project, node, fetch, lines, tick } = await submit(t)
  const [a, b] = [await node('a', HOME), await node('b')]
  a.working.isAuthoritative = true
  write(a.cwd, 'best', 'of a')
  await b.working.update(await a.working.save())
  await tick()
  for (const name of ['best', 'other']) write(b.cwd, name, 'of b')
  await b.working.save()
  await a.working.save()
  await fetch()
  t.same(textsIn(project), { 'train.py': 'code', best: 'of a' })
  t.match(lines, [/discards another side's best, other/])
})

t.test("results reach a folder that the user has linked, and those at a named place reach the run's folder", async t => {
  const { root, project } = await submit(t, { '.gitignore': 'out' })
  mkdirSync(join(root, 'disk'))
  symlinkSync(join(root, 'disk'), join(project, 'out'))
  const { node, fetch, out, lines } = await submitAgain(root, 'linked')
  const [home, away] = [await node('a', HOME), await node('b')]
  write(away.cwd, 'out/model', 'weights')
  for (const name of ['named', 'unnamed']) {
    away.working.journal.add('outside', join(root, name), Date.now())
    write(root, name, name)
  }
  away.working.journal.add('named', join(root, 'named'), Date.now())
  await home.working.update(await away.working.save())
  t.same(textsIn(join(root, 'disk')), {}, 'no trainer puts a file there')
  await fetch()
  t.same([textsIn(join(root, 'disk')), textsIn(join(out, 'outside-files', root))], [{ model: 'weights' }, { named: 'named' }])
  t.match(lines, [/^\S+unnamed will stay on b/])
})

t.test('a new folder beside the project keeps its links and empty folders, and replaces nothing', async t => {
  const { root, project, since, node } = await submit(t)
  write(root, 'gone', 'deleted during the job')
  const { cwd, folder } = await node('a', HOME)
  for (const name of ['model', 'taken']) write(cwd, `../out/${name}`, 'new')
  symlinkSync('model', join(cwd, '../out/latest'))
  symlinkSync(join(cwd, '../out/model'), join(cwd, '../out/best'))
  mkdirSync(join(cwd, '../out/empty'))
  write(root, 'out/taken', 'of another program')
  rmSync(join(root, 'gone'))
  const lines = []
  const job = { folder, hasEnded: true, isSubmitter: true, log: (_, line) => lines.push(line) }
  await scriptFolders.cleanUp({ job: 'job', submitted: since, spec: { project } }, job)
  for (const name of ['latest', 'best']) t.equal(realpathSync(join(root, 'out', name)), join(root, 'out/model'))
  t.same(readdirSync(join(root, 'out/empty')), [])
  t.notOk(readdirSync(root).includes('gone'))
  t.equal(readFileSync(join(root, 'out/taken'), 'utf8'), 'of another program')
  t.match(lines.join('\n'), /^\S+out\/taken has appeared during the job.*$/)
})

t.test("a link among the results at a named place reaches the run's folder", async t => {
  const { root, out, node, fetch } = await submit(t)
  const { working } = await node('b')
  working.journal.add('named', join(root, 'named'), Date.now())
  write(root, 'named/model', 'weights')
  symlinkSync('model', join(root, 'named/latest'))
  for (const path of ['named/.exp/log.csv', 'named/.aws/credentials']) {
    write(root, path, 'text')
    working.journal.add('named', join(root, path), Date.now())
  }
  await working.save()
  await fetch()
  const copy = join(out, 'outside-files', root, 'named')
  t.same(readdirSync(copy), ['.exp', 'latest', 'model'], 'a hidden folder comes along, unless it has a login')
  t.equal(realpathSync(join(copy, 'latest')), join(copy, 'model'))
})

t.test('a write by another program into a folder that is one link is named', async t => {
  const samples = Object.fromEntries(Array.from({ length: 2001 }, (_, i) => [i, '']))
  const { node, lines, tick } = await submit(t, { '.gitignore': 'samples', samples })
  const { cwd, working } = await node('a', HOME)
  await tick(Date.now())
  write(cwd, 'samples/7', 'new')
  await working.save({ isSettled: true })
  t.match(lines, [/^\S+samples\/7 has changed/])
})

t.test('git names the same commit and branch on a machine without the repository', async t => {
  const root = t.testdir({ project: {} })
  const [project, archive] = [join(root, 'project'), join(root, 'archive')]
  const git = (cwd: string, args: string) => String(execFileSync('git', args.split(' '), { cwd }))
  git(project, 'init -q -b topic/a')
  git(project, '-c user.name=a -c user.email=a@example.com commit -q --allow-empty -m a')
  await writeAtomically(archive, archiveOfFolder(project, [], await commitOf(project)))
  const { cwd } = await openPrivateFolder({ folder: join(root, 'job'), archive, origin: '/nowhere/project' })
  for (const args of ['rev-parse HEAD', 'rev-parse --short HEAD', 'rev-parse --abbrev-ref HEAD'])
    t.equal(git(cwd, args), git(project, args))
})

t.test('a folder outside the project ties the job to its machine only while it has a result', async t => {
  const { root, node, tick } = await submit(t)
  const a = await node('a', HOME)
  const { working } = a
  const scratch = join(realpathSync(root), 'elsewhere/scratch')
  mkdirSync(join(scratch, 'empty'), { recursive: true })
  working.journal.add('outside', scratch, Date.now())
  working.journal.add('stepping', a.root, statSync(scratch).ctimeMs)
  await tick()
  write(scratch, 'native.bin', 'result')
  t.match(working.outsidePlaces(), [{ path: scratch }])
  rmSync(join(scratch, 'native.bin'))
  t.same(working.outsidePlaces(), [])
})

t.test('no snapshot has a copy of a secret that the project would not send', async t => {
  const { root, node, lines } = await submit(t)
  const [a, b] = [await node('a'), await node('b')]
  const key = `-----BEGIN PRIVATE KEY-----\n${'A'.repeat(64)}\n`
  const files = { 'deploy.pem': key, 'token.txt': `hf_${'a'.repeat(30)}\n`, 'account.json': JSON.stringify({ key }), 'notes.txt': 'notes' }
  const [named, temporary] = [join(realpathSync(root), 'named'), join(realpathSync(root), 'temporary')]
  a.working.journal.add('named', named, Date.now())
  a.working.journal.add('temporary', temporary)
  for (const folder of [join(a.cwd, 'code'), named, temporary]) for (const [name, text] of Object.entries(files)) write(folder, name, text)
  await b.working.update(await a.working.save({ isSettled: true, isLast: true }))
  const saved = [...a.working.snapshot.files.values()].filter(({ entry }) => entry.type === 'file')
  t.same(
    saved.map(({ entry }) => entry.path.split('/').at(-1)),
    ['notes.txt', 'notes.txt', 'notes.txt']
  )
  t.same(textsIn(join(b.cwd, 'code')), { 'notes.txt': 'notes' })
  t.match(lines.join('\n'), /deploy\.pem.* will stay on a .*because it has a secret/)
})

t.test('a secret in job.output_dir or in an archive reaches only the user', async t => {
  const { project, since, node } = await submit(t)
  const output = (name: string) => join(dirname(project), `job-${name}/.output-cpu`)
  const [a, b] = [await node('a', { ...HOME, output: output('a') }), await node('b', { output: output('b') })]
  const sources = {
    named: { 'code/.env': 'LR=1' },
    key: { 'code/notes.txt': 'x'.repeat(3e6), 'code/token.txt': `hf_${'a'.repeat(30)}` },
    history: { 'code/.git/config': '' },
    plain: { 'code/.git/HEAD': '', 'code/notes.txt': 'notes' }
  }
  const pack = 'import shutil, sys\nfor kind in ["zip", "tar", "gztar", "bztar", "xztar"]: shutil.make_archive(sys.argv[1], kind)'
  for (const [name, files] of Object.entries(sources)) {
    for (const [path, text] of Object.entries(files)) write(join(output('a'), name), path, text)
    execFileSync('python3', ['-c', pack, join(a.cwd, name)], { cwd: join(output('a'), name) })
  }
  write(a.cwd, 'damaged.zip', 'PK')
  await b.working.update(await a.working.save({ isSettled: true, isLast: true }))
  const archives = ['plain.tar', 'plain.tar.bz2', 'plain.tar.gz', 'plain.tar.xz', 'plain.zip']
  t.same(readdirSync(b.cwd).sort(), ['damaged.zip', ...archives, 'train.py'])
  const saved = [...b.working.snapshot.below('output')].flatMap(([path, { entry }]) => (entry.type === 'file' ? path : []))
  t.same(saved, ['key/code/notes.txt', 'plain/code/notes.txt'])

  await scriptFolders.cleanUp({ job: 'job', submitted: since, spec: { project } }, { ...a, hasEnded: true, isSubmitter: true, log() {} })
  t.equal(readdirSync(project).filter(name => /^(named|key|history)\./.test(name)).length, 15)
  t.equal(readFileSync(join(project, 'runs/job/output/named/code/.env'), 'utf8'), 'LR=1')
  t.same(textsIn(join(project, 'runs/job/output/key')), { 'code/token.txt': sources.key['code/token.txt'] })
})

t.test('results outside the project get a warning only if the disk of the user lacks them', async t => {
  const { root, node, fetch, lines, tick } = await submit(t)
  const [away, shared] = [await node('b'), join(realpathSync(root), 'shared')]
  away.working.journal.add('named', shared, Date.now())
  for (const name of ['model.txt', 'rows.csv']) write(shared, name, 'rank 1\n')
  await away.working.save({ isSettled: true })
  await tick()
  appendFileSync(join(shared, 'rows.csv'), 'rank 0\n')
  await fetch()
  t.same(lines, [])
  write(shared, 'rows.csv', 'rank 0\nrank 0\n')
  await fetch()
  t.match(lines, [/the script has used .*shared on another machine/])
})
