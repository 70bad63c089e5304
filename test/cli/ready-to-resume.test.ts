import { readdirSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { isTemporary } from '../../system/disk/index.ts'
import { goodFiles, goodRun } from './fake-node.ts'
import { TestWorld } from './world.ts'

t.test("Ctrl-C while --resume fetches a job's newer files leaves nothing half written", async t => {
  const w = new TestWorld()
  t.teardown(() => w.close())
  const node = await w.node('node', { events: goodRun(), files: goodFiles })
  t.equal(await w.mesh('train', '--model', 'lenet', '--data', 'digits', '--out', 'out'), 0)
  const checkpoints = join(w.folder, 'out', 'checkpoints')
  rmSync(join(checkpoints, '000004'), { recursive: true })
  await node.stop('job-1')
  const asked = Promise.withResolvers<void>()
  node.file = async function* () {
    // The route stops reading at the file's length.
    yield Buffer.from('a')
    asked.resolve()
    await new Promise(() => {})
  }
  const done = w.mesh('train', '--resume', 'out')
  await asked.promise
  w.interrupt()
  t.equal(await done, 130, w.stderr.text)
  t.same(readdirSync(join(w.folder, 'out')).filter(isTemporary), [])
})
