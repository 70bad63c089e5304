import { cpSync, mkdirSync, renameSync, rmSync } from 'node:fs'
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
