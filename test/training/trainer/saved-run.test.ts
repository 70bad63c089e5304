import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { readManifest } from '../../../training/checkpoint/saved-run.ts'

t.test('a checkpoint is read only in a format that this release knows', async t => {
  const path = join(t.testdir(), 'manifest.json')
  const read = (format: unknown, strategy = {}) => {
    writeFileSync(path, JSON.stringify({ format, strategy, step: 4, epoch: 1, position: 0 }))
    return readManifest(path)
  }
  for (const format of ['gradmesh-checkpoint/1', undefined]) t.match(await read(format), { progress: { step: 4 } })
  await t.rejects(read('gradmesh-checkpoint/99'), { exitCode: 2, message: /gradmesh-checkpoint\/99.*upgrade gradmesh/ })
  await t.rejects(read(undefined, { name: 'gossip', version: 99 }), { exitCode: 2, message: /strategy state.*version 99/ })
  for (const format of ['gradmesh-checkpoint/0', 'other/1', 1, null]) await t.rejects(read(format), { exitCode: 2, message: /format/ })
})
