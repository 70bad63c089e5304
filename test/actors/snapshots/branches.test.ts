import { existsSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import t from 'tap'
import { deliver } from '../../../actors/snapshots/delivery.ts'
import { Snapshot, type Stored } from '../../../actors/snapshots/snapshot.ts'
import { entryOf } from '../../../actors/snapshots/written-files.ts'

t.test("the kept branch's delivery undoes that of a discarded one", async t => {
  const folder = t.testdir({ project: { 'best.pt': 'mine', 'table.txt': 'old\n' } })
  const project = join(folder, 'project')
  await sleep(20)
  const init = { project, since: Date.now(), receipt: 'job', out: join(folder, 'run') }
  await sleep(20)
  const deliverOn = async (branch: string, generation: number, files: Record<string, string>) => {
    const changed = Object.entries(files).map(([name, text]): Stored => {
      const file = join(folder, name)
      writeFileSync(file, text)
      const appended = name === 'table.txt' && { appended: { at: 4, isNew: false } }
      return { entry: { ...entryOf(file)!, path: `project/${name}`, ...appended }, file, offset: 0 }
    })
    const { snapshot } = await Snapshot.EMPTY.write({ folder, generation }, { changed, removed: [] })
    t.same((await deliver(snapshot, { ...init, branch }, false)).problems, [])
    return ['best.pt', 'table.txt', 'new'].map(name => existsSync(join(project, name)) && readFileSync(join(project, name), 'utf8'))
  }
  t.same(await deliverOn('a', 5, { 'best.pt': 'of a', 'table.txt': 'old\na\n', new: 'a' }), ['of a', 'old\na\n', 'a'])
  t.same(await deliverOn('b', 2, { other: 'b' }), ['mine', 'old\n', false])
  t.same(await deliverOn('b', 3, { 'best.pt': 'best of b' }), ['best of b', 'old\n', false])
})
