// runs long
import { appendFileSync, readFileSync, renameSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { submit, textsIn, write } from '../job.ts'

const HOME = { hasOriginal: true }

for (const [kind, ignored] of Object.entries({ submitted: '', ignored: 'out' })) {
  t.test(`a file that is ${kind} and opened for appending arrives as the script has left it`, async t => {
    const long = 'a'.repeat(200_000)
    const out = { rewritten: 'old', later: 'old\n', shell: 'old\n', long }
    const { project, node, fetch } = await submit(t, { '.gitignore': ignored, out })
    const { cwd, working, append } = await node('a', HOME)
    appendFileSync(join(cwd, 'out/shell'), 'of another program\n')
    for (const name of Object.keys(out)) await append(`out/${name}`, 'line\n')
    write(cwd, 'out/rewritten', 'a new text')
    write(cwd, 'out/long', `${long.slice(0, 30_000)}b${long}`)
    await working.save()
    await fetch({ hasEnded: false })
    write(cwd, 'out/later', 'new\nline\nline\n')
    await working.save()
    await fetch()
    t.same(textsIn(project), textsIn(cwd))
  })

  t.test(`a restart restores ${kind} files, except those whose deletion a snapshot has`, async t => {
    const out = { 'last.pt': 'whole', table: 'row\n', deep: { gone: 'text' }, obsolete: '' }
    const { project, node } = await submit(t, { '.gitignore': ignored, out })
    const { cwd, working, append } = await node('a', HOME)
    rmSync(join(cwd, 'out/obsolete'))
    await working.save()
    const saved = textsIn(cwd)
    renameSync(join(cwd, 'out/last.pt'), join(cwd, 'out/prev.pt'))
    write(cwd, 'out/last.pt', 'wh')
    await append('out/table', 'lost\n')
    rmSync(join(cwd, 'out/deep'), { recursive: true })
    await working.restore()
    t.same(textsIn(cwd), saved)
    t.equal(await working.save(), undefined, 'what is restored is no result')
    t.equal(readFileSync(join(project, 'out/last.pt'), 'utf8'), 'whole')
  })
}
