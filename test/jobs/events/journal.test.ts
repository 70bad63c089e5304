import { appendFile, mkdir, rmdir, stat, utimes, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import t from 'tap'
import { InvalidParametersError, silentLogger } from '../../../common/index.ts'
import { Journal, type JournalEntry } from '../../../jobs/events/journal.ts'
import { describe, pathOf } from '../../../jobs/files/file-store.ts'
import type { JobEvent } from '../../../node/service-types.ts'

const folder = t.testdir()

const event = (epoch: number): JobEvent => ({ type: 'epoch', job: 'j', epoch, committed: 1, duplicated: 0 })

async function past(journal: Journal): Promise<number[]> {
  const numbers: number[] = []
  for await (const entry of journal.read({ live: false })) if (entry !== undefined) numbers.push(entry.n)
  return numbers
}

t.test('a reader gets the history, a marker, and then new events in order until the journal closes', async t => {
  const journal = new Journal(join(folder, 'a.jsonl'))
  journal.add(event(0))
  journal.add(event(1))
  const seen: (JournalEntry | undefined)[] = []
  const reading = (async () => {
    for await (const entry of journal.read({ live: true })) {
      seen.push(entry)
      if (entry === undefined) for (let i = 2; i < 5; i++) journal.add(event(i))
      if (entry?.n === 5) void journal.close()
    }
  })()
  await reading
  t.same(
    seen.map(e => e?.n),
    [1, 2, undefined, 3, 4, 5]
  )
})

t.test('a line without a version is read, and lines of a newer version are reported once and keep their numbers', async t => {
  const path = join(folder, 'versions.jsonl')
  const lines = [undefined, 2, 2].map((version, i) => JSON.stringify({ version, n: i + 1, time: i, event: event(i) }))
  await appendFile(path, `${lines.join('\n')}\n`)
  const journal = new Journal(path)
  journal.add(event(3))
  const entries: JournalEntry[] = []
  for await (const entry of journal.read({ live: false })) if (entry !== undefined) entries.push(entry)
  t.match(entries, [
    { n: 1, event: event(0) },
    { n: 2, event: { type: 'log', level: 'warn', message: /format version 2.*upgrade gradmesh/ } },
    { n: 3, event: { type: 'log', level: 'debug' } },
    { n: 4, event: event(3) }
  ])
})

t.test('a journal continues after a restart, even after a line that a crash truncated', async t => {
  const path = join(folder, 'b.jsonl')
  const before = new Journal(path)
  for (let i = 0; i < 3; i++) before.add(event(i))
  await before.flush()
  await appendFile(path, '{"n":4,"ti')
  const after = new Journal(path)
  t.same(await past(after), [1, 2, 3])
  after.add(event(3))
  await after.flush()
  t.same(await past(after), [1, 2, 3, 4])
  t.same(await past(new Journal(path)), [1, 2, 3, 4], 'the cut line swallows nothing that came after it')
})

t.test('a journal that cannot be written still serves its readers', async t => {
  const journal = new Journal('/proc/none/a.jsonl')
  journal.add(event(0))
  t.same(await past(journal), [1])
})

t.test('a write failure is logged once, and the events are written when that is possible again', async t => {
  const path = join(folder, 'full.jsonl')
  await mkdir(path)
  const warnings: string[] = []
  const journal = new Journal(path, { ...silentLogger, warn: message => warnings.push(message) })
  for (let i = 0; i < 3; i++) {
    journal.add(event(i))
    await journal.flush()
  }
  t.match(warnings.filter(text => text.includes('wait in memory')).length, 1)
  await rmdir(path)
  await writeFile(path, '{"n":1,"ti')
  journal.add(event(3))
  await journal.flush()
  t.same(await past(new Journal(path)), [1, 2, 3, 4])
})

t.test('a long journal is read in chunks, across gaps in the file', async t => {
  const path = join(folder, 'long.jsonl')
  const numbers = Array.from({ length: 4000 }, (_, i) => i + 1).filter(n => n !== 30 && n !== 3990)
  const told: JobEvent = { type: 'log', level: 'info', message: 'x'.repeat(3000), node: 'a' }
  await writeFile(path, numbers.map(n => `${JSON.stringify({ n, time: 1e12, event: told })}\n`).join(''))
  let turns = 0
  let counting = true
  const count = () => {
    turns++
    if (counting) setImmediate(count)
  }
  count()
  const journal = new Journal(path)
  const read = await past(journal)
  counting = false
  t.same(read.length, numbers.length)
  t.ok(read.every((n, i) => n === numbers[i]))
  t.ok(turns > 100, `${turns} turns`)
  journal.add(event(0))
  t.equal((await past(journal)).at(-1), 4001)
})

t.test('paths that escape the job folder are refused', async t => {
  for (const name of ['', '.', '..', '../x', 'a/../../b', '/etc/passwd', 'a//b', 'a\0b', './x', 'checkpoints/..']) {
    t.throws(() => pathOf('/jobs/j', name), InvalidParametersError, JSON.stringify(name))
  }
  t.equal(pathOf('/jobs/j', 'checkpoints/00000001/manifest.json'), '/jobs/j/checkpoints/00000001/manifest.json')
})

t.test('a large file is read again only when it has changed', async t => {
  const path = join(folder, 'large')
  const write = async (fill: string, time: number) => {
    await writeFile(path, fill.repeat(2 ** 20))
    await utimes(path, time, time)
    return await describe(folder, 'large')
  }
  const first = await write('a', 1000)
  t.equal((await stat(path)).mtimeMs, 1_000_000)
  t.same(await write('b', 1000), first, 'size and time say that it is the same')
  t.not((await write('b', 1001)).cid, first.cid)
})
