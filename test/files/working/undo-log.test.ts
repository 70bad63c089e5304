import { appendFileSync, cpSync, mkdirSync, renameSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { submit, textsIn, write } from '../job.ts'

for (const step of [0, 1, 2]) {
  t.test(`another node gets back the files of the checkpoint at step ${step}`, async t => {
    const job = await submit(t, { 'total.txt': '100', 'table.csv': 'earlier\n' })
    const { cwd, working, append } = await job.node('a', { hasOriginal: true })
    for (const next of [1, 2, 3]) {
      cpSync(cwd, join(job.root, `at-${next - 1}`), { recursive: true })
      const save = () => working.save({ step: next, undo: { checkpoints: [0, 1, 2].slice(0, next) } })
      write(cwd, 'total.txt', String(100 + next).repeat(next))
      mkdirSync(join(cwd, `epoch-${next}`))
      write(cwd, `epoch-${next}/state.txt`, `state ${next}`)
      await append('table.csv', `${next}\n`)
      await append('train.log', `first half of ${next}\n`)
      await save()
      rmSync(join(cwd, `epoch-${next - 1}`), { recursive: true, force: true })
      if (next === 2) renameSync(join(cwd, 'train.log'), join(cwd, 'train.log.1'))
      await append('train.log', `second half of ${next}\n`)
      await save()
    }
    await job.fetch({ hasEnded: false })

    const other = await job.node('b')
    await other.working.update()
    await other.working.undoAfter(step)
    await other.working.save({ step, undo: { checkpoints: [step], hasReturned: true } })
    await job.fetch()
    const expected = textsIn(join(job.root, `at-${step}`))
    t.same(textsIn(other.cwd), expected)
    t.same(textsIn(job.project), expected)
  })
}

for (const step of [0, 1, 2]) {
  t.test(`another node on the same disk cuts the logs outside the project back to step ${step}`, async t => {
    const { root, node } = await submit(t)
    const [{ working }, other] = [await node('a'), await node('b')]
    const [out, rows] = [join(root, 'out'), join(root, 'rows')]
    for (const name of ['own.csv', 'shared.csv', 'rotated.csv']) write(out, name, 'earlier\n')
    const states = []
    for (const next of [1, 2, 3]) {
      states.push(textsIn(out))
      if (next > 1) await working.noteLogs(next - 1, {})
      for (const name of ['own.csv', 'shared.csv', 'rotated.csv']) {
        working.journal.add('extended', join(out, name), 'earlier\n'.length)
        working.journal.add('unextended', join(out, name), 0)
        appendFileSync(join(out, name), `${next}\n`)
      }
      working.journal.add('contested', join(out, 'shared.csv'))
      await working.noteLogs(undefined, {})
    }
    if (step > 0) write(out, 'rotated.csv', 'a longer log that has begun anew\n')
    const present = textsIn(out)
    await working.replicate()
    await other.working.update()
    t.match(await other.working.cutLogs(step, rows), { kept: [join(out, 'shared.csv')] })
    t.same(textsIn(out), { ...present, 'own.csv': states[step]!['own.csv'], ...(step === 0 && { 'rotated.csv': 'earlier\n' }) })
    t.equal(states[step]!['own.csv']! + textsIn(rows)['own.csv'], present['own.csv'])
  })
}
