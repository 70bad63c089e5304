import { execFileSync } from 'node:child_process'
import { appendFileSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { setImmediate as nextTurn } from 'node:timers/promises'
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { Journal } from '../../../files/projects/index.ts'
import { testSeed } from '../../seed.ts'
import { submit, write } from '../job.ts'

const seed = testSeed()
t.comment(`SEED=${seed}`)
const linesOf = (folder: string) => readFileSync(join(folder, 'out.txt'), 'utf8').split('\n').slice(0, -1)

const starts = {
  'is new': {},
  'has travelled': { 'out.txt': 'header\n' },
  'has stayed behind': { 'out.txt': 'header\n', '.gitignore': 'out.txt' },
  'rank 0 has begun': {}
}
for (const [start, files] of Object.entries(starts)) {
  t.test(`every line that the ranks of three nodes append arrives once, in a file that ${start}`, async t => {
    const rng = createRng(`${seed}/${start}`)
    const job = await submit(t, files)
    const nodes = await Promise.all(['a', 'b', 'c'].map(name => job.node(name, { hasOriginal: name === 'a', joinsAppended: true })))
    const saveAll = async () => {
      for (const { working } of nodes) await working.save()
      for (const { working } of nodes) await working.update()
    }
    if (start === 'rank 0 has begun') {
      new Journal(nodes[0]!.working.journal.path).add('rewritten', join(nodes[0]!.cwd, 'out.txt'))
      write(nodes[0]!.cwd, 'out.txt', 'header\n')
      await saveAll()
    }
    const written: string[][] = [[], [], []]
    const nextLine = (rank: number) => `${written[rank]![written[rank]!.push(`${rank} ${written[rank]!.length}`) - 1]}\n`
    for (const [rank, { append }] of nodes.entries()) await append('out.txt', nextLine(rank))
    for (let round = 0; round < 6; round++) {
      let isSaving = true
      const saving = saveAll().finally(() => (isSaving = false))
      // In every other round, the ranks go on while their files are merged.
      for (; isSaving && round % 2 === 1; await nextTurn()) {
        const rank = rng.int(30)
        if (rank < 3) appendFileSync(join(nodes[rank]!.cwd, 'out.txt'), nextLine(rank))
      }
      await saving
      for (const [rank, { append }] of nodes.entries()) if (rng.int(2) === 0) await append('out.txt', nextLine(rank))
      await job.fetch({ hasEnded: false })
    }
    await saveAll()
    await job.fetch()
    const lines = linesOf(job.project)
    t.same(
      written.map((_, rank) => lines.filter(line => line.startsWith(`${rank} `))),
      written
    )
    t.same(
      lines.filter(line => !/^\d/.test(line)),
      start === 'is new' ? [] : ['header']
    )
  })
}

const SHELL_SCRIPT = `OUT=results
TABLE="$OUT/table.csv"
mkdir -p "$OUT"
# echo >> replaced.txt
echo "$1" >> out.txt
echo "$1" >>"$TABLE"
echo "$1" | tee -a "$OUT/fold-\${FOLD:-0}.txt"
{ echo "$1"; } >> "$NAMED"
sh inner.sh "$1"
echo "$1" > replaced.txt
`

t.test('the lines that shells on two nodes append all arrive, and a file that they replace has one version', async t => {
  const job = await submit(t, { 'run.sh': SHELL_SCRIPT, 'inner.sh': 'echo "$1" >> inner.txt', 'out.txt': 'header\n' })
  const env: NodeJS.ProcessEnv = { PATH: process.env['PATH'], NAMED: 'named.txt' }
  const command = { words: ['run.sh'], variable: (name: string) => env[name] }
  const nodes = await Promise.all(['a', 'b'].map(name => job.node(name, { hasOriginal: name === 'a', joinsAppended: true, command })))
  const written: string[] = []
  for (let round = 0; round < 3; round++) {
    for (const [rank, { cwd, working }] of nodes.entries()) {
      const line = `${round} ${rank}`
      written.push(line)
      await job.tick()
      execFileSync('sh', ['run.sh', line], { cwd, env })
      // The audit hook notes this for `os.system`.
      new Journal(working.journal.path).add('commands', '>> system.txt')
      execFileSync('sh', ['-c', `echo ${line} >> system.txt`], { cwd })
    }
    for (const { working } of nodes) await working.save()
    for (const { working } of nodes) await working.update()
  }
  await job.fetch()
  const sortedLines = (path: string) => readFileSync(join(job.project, path), 'utf8').split('\n').slice(0, -1).sort()
  t.same(sortedLines('out.txt'), [...written, 'header'])
  for (const path of ['results/table.csv', 'results/fold-0.txt', 'named.txt', 'inner.txt', 'system.txt'])
    t.same(sortedLines(path), written, path)
  t.same(sortedLines('replaced.txt'), written.slice(-1))
})
