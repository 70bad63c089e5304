// runs long
import { appendFileSync, readdirSync, readFileSync, rmSync, statSync, truncateSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { deliver } from '../../../files/delivery/delivery.ts'
import { packSnapshot, scriptFolders } from '../../../files/index.ts'
import { Journal, surveyProject } from '../../../files/projects/index.ts'
import { Snapshot } from '../../../files/snapshots/snapshot.ts'
import { submit, submitAgain, textsIn, write } from '../job.ts'

t.test('a file from before the job is kept and named, and one that was edited since is not replaced', async t => {
  const { project, out, node, fetch, lines, tick } = await submit(t, { 'model.pt': 'old', 'same.txt': 'same', 'config.yaml': 'first' })
  const a = await node('a')
  write(project, 'config.yaml', 'edited')
  for (const name of ['model.pt', 'config.yaml', 'notes.txt']) write(a.cwd, name, 'one')
  write(a.cwd, 'same.txt', 'same')
  await a.working.save()
  await fetch({ hasEnded: false })
  await tick()
  write(project, 'notes.txt', 'edited')
  for (const name of ['model.pt', 'notes.txt', 'same.txt']) write(a.cwd, name, 'two')
  await a.working.save()
  await fetch()
  t.same(textsIn(project), { 'train.py': 'code', 'model.pt': 'two', 'same.txt': 'two', 'config.yaml': 'edited', 'notes.txt': 'edited' })
  t.same(textsIn(join(out, 'replaced-files')), { 'model.pt': 'old', 'same.txt': 'same' })
  t.match(lines.slice(-2), [/replaced model.pt, same.txt; what was there is in .*replaced-files/, /^config.yaml, notes.txt did not go/])
})

t.test('two jobs and the user add to one table that has not travelled, from machines with and without it', async t => {
  const first = await submit(t, { '.gitignore': '*.csv', 'table.csv': '\uFEFFRuns\r\n"Name", "Loss",\r\nold,1\r\n' })
  const second = await submitAgain(first.root, 'second')
  const [away, home, other] = [await first.node('away'), await first.node('home', { hasOriginal: true }), await second.node('away')]
  await home.append('table.csv', '')
  await away.append('table.csv', 'name,loss\na,1\na,')
  await home.working.update(await away.working.save())
  await first.fetch({ hasEnded: false })
  await other.append('table.csv', 'name,loss\nb,1\n')
  await other.working.save()
  await second.fetch()
  appendFileSync(join(first.project, 'table.csv'), 'user,1\n')
  await home.append('table.csv', '2\n')
  await away.working.update(await home.working.save())
  t.equal(await away.working.save(), undefined)
  for (const job of [first, second, first]) await job.fetch()
  t.equal(readFileSync(join(first.project, 'table.csv'), 'utf8'), '\uFEFFRuns\r\n"Name", "Loss",\r\nold,1\r\na,1\nb,1\nuser,1\na,2\n')
  t.same([...first.lines, ...second.lines], [])
})

t.test('a resumed job adds only its own lines, and a restart takes back those that no snapshot has', async t => {
  const first = await submit(t, { '.gitignore': '*.txt', 'table.txt': 'old\n' })
  const a = await first.node('a')
  await a.append('table.txt', 'one\n')
  await a.working.save()
  await first.fetch()
  const second = await submitAgain(first.root, 'second')
  for (const name of await packSnapshot(first.out, first.root, ['project'])) second.offered.set(name, join(first.root, name))
  await second.fetch({ hasEnded: false })
  const b = await second.node('b', { hasOriginal: true })
  await b.working.update()
  await b.append('table.txt', 'two\n')
  await b.working.save()
  await b.append('table.txt', 'lost\n')
  await b.working.update(undefined, { changes: 'discard' })
  await b.append('table.txt', 'three\n')
  await b.working.save()
  await second.fetch()
  t.equal(readFileSync(join(first.project, 'table.txt'), 'utf8'), 'old\none\ntwo\nthree\n')
})

t.test("a node delivers a detached job's results, its downloads and the new files next to its project", async t => {
  const { root, project, since, node, chain, fetch } = await submit(t, { '.meshignore': 'data/', 'model.pt': 'old' })
  const a = await node('a', { hasOriginal: true })
  for (const name of ['data/raw/a', '.cache/b', '../beside/c', 'model.pt']) write(a.cwd, name, 'new')
  await a.append('log.txt', 'line\n')
  await a.working.save()
  t.same(readdirSync(project).sort(), ['.meshignore', 'model.pt', 'train.py'])
  const record = { job: 'job', submitted: since, spec: { project } }
  const job = { folder: a.folder, hasEnded: true, isSubmitter: true, snapshot: chain(), log: () => {} }
  await scriptFolders.cleanUp(record, job)
  t.ok(await scriptFolders.delivery(record)!(job))
  await fetch()
  const results = { 'model.pt': 'new', 'log.txt': 'line\n', 'runs/job/replaced-files/model.pt': 'old' }
  t.same(textsIn(project), { 'train.py': 'code', 'data/raw/a': 'new', ...results })
  t.same([textsIn(join(project, '.cache')), textsIn(join(root, 'beside'))], [{ b: 'new' }, { c: 'new' }])
  for (const path of ['beside/c', 'project/data/raw/a']) t.equal(statSync(join(root, path)).nlink, 1, `the node keeps no link to ${path}`)
})

t.test('a node keeps replaced files in the run folder that a command has made, and names many of them by their folder', async t => {
  const earlier = Object.fromEntries([...'abcdef'].map(name => [name, 'old']))
  const { project, since, node, chain } = await submit(t, { out: { last: earlier } })
  write(project, 'runs/another/config.json', '{"job":"other"}')
  write(project, 'runs/train.py-1/config.json', '{"job":"job"}')
  const a = await node('a')
  for (const name of Object.keys(earlier)) write(a.cwd, `out/last/${name}`, 'newer')
  await a.working.save()
  const lines = []
  const job = { folder: a.folder, hasEnded: false, isSubmitter: true, snapshot: chain(), log: (_, line) => lines.push(line) }
  await scriptFolders.delivery({ job: 'job', submitted: since, spec: { project } })!(job)
  const kept = join(project, 'runs/train.py-1/replaced-files')
  t.same(textsIn(join(kept, 'out/last')), earlier)
  t.same(lines, [`the job has replaced out/last/ (6 files); what was there is in ${kept}`])
})

t.test('results stay behind if the project would be too large with them, but not once the user has changed them', async t => {
  const { project, node, fetch } = await submit(t)
  const a = await node('a')
  for (const name of ['model/weights.pt', 'model/config.json', 'score.txt']) write(a.cwd, name, '')
  truncateSync(join(a.cwd, 'model/weights.pt'), 101e6)
  await a.working.save()
  await fetch()
  const { entries, summary } = await surveyProject(project)
  t.same(
    entries.map(({ path }) => path),
    ['score.txt', 'train.py']
  )
  t.match(summary, /can read these earlier results on this machine, and --share would send them to the others: model$/)
  write(project, '.gitignore', 'score.txt')
  t.match((await surveyProject(project)).summary, /to the others: model, score.txt$/)
  appendFileSync(join(project, 'model/weights.pt'), 'x')
  await t.rejects(surveyProject(project), /of which model has 101.*--share/)
})

t.test('large results stay behind if the job has an original, unless they are data or code, or the user has changed them', async t => {
  const { project, node, fetch } = await submit(t)
  const a = await node('a')
  for (const name of ['model/weights.pt', 'edited.pt', 'data/train.pt', 'custom/weights.pt']) write(a.cwd, name, 'x'.repeat(1e6))
  for (const name of ['model/config.json', 'score.txt', 'custom/modeling.py']) write(a.cwd, name, '')
  await a.working.save()
  await fetch()
  appendFileSync(join(project, 'edited.pt'), 'x')
  const [alone, followed] = [await surveyProject(project), await surveyProject(project, { hasOriginal: true })]
  const sent = new Set(followed.entries.map(({ path }) => path))
  t.same(
    alone.entries.flatMap(({ path }) => (sent.has(path) ? [] : path)),
    ['model', 'model/config.json', 'model/weights.pt']
  )
  t.match(followed.summary, /follow only if the script reads them: model$/)
})

t.test('jobs that were submitted together and take the same next free folder get one each', async t => {
  const first = await submit(t, { runs: { exp0: { name: 'old' } } })
  for (const [name, job] of Object.entries({ first, second: await submitAgain(first.root, 'second') })) {
    const a = await job.node('a')
    write(a.cwd, 'runs/exp1/name', name)
    await a.working.save()
    await job.fetch({ hasEnded: false })
    await job.fetch()
  }
  t.same(textsIn(join(first.project, 'runs')), { 'exp0/name': 'old', 'exp1/name': 'first', 'exp2/name': 'second' })
})

t.test('a table that a script starts again in a folder that it has cleared replaces the earlier one', async t => {
  const { project, node, fetch } = await submit(t, { out: { 'rows.csv': 'old\n' } })
  const a = await node('a')
  new Journal(a.journal).add('rewritten', join(a.cwd, 'out'))
  rmSync(join(a.cwd, 'out/rows.csv'))
  await a.append('out/rows.csv', 'new\n')
  await a.working.save()
  await fetch()
  t.same(textsIn(join(project, 'out')), { 'rows.csv': 'new\n' })
})

t.test('after a power cut during a delivery, the files of a snapshot that was lost with it are replaced or removed', async t => {
  const { project, out, since, node, fetch, lines, chain, offered, tick } = await submit(t)
  const [lost, survivor] = [await node('lost'), await node('survivor')]
  for (const name of ['both.txt', 'edited.txt', 'only-lost.txt', 'unfinished.txt']) write(lost.cwd, name, 'lost')
  await lost.working.save()
  const snapshot = await Snapshot.read(chain())
  await new Promise(cut => {
    const copy = async ({ entry }: { entry: { path: string } }, temporary: string) =>
      entry.path.endsWith('unfinished.txt') ? await new Promise<void>(cut) : write('', temporary, 'lost')
    void deliver(snapshot, { project, since, out, receipt: 'job', branch: 'lost', copy }, false)
  })
  offered.clear()
  await tick()
  await tick()
  write(project, 'edited.txt', 'edited')
  for (const name of ['both.txt', 'edited.txt']) write(survivor.cwd, name, 'survivor')
  await survivor.working.save()
  await fetch()
  t.same(textsIn(project), { 'train.py': 'code', 'both.txt': 'survivor', 'edited.txt': 'edited' })
  t.match(lines.join('\n'), /^edited.txt did not go [^\n]*$/)
})
