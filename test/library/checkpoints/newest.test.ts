import { readdirSync } from 'node:fs'
import { basename, join } from 'node:path'
import t from 'tap'
import { checkpointFiles, checkpointName, type Fork } from '../../../jobs/records.ts'
import { newestCheckpoint } from '../../../library/checkpoints/newest.ts'
import { RunFolder } from '../../../library/run-folder.ts'
import type { NodeService } from '../../../node/service-types.ts'

interface Manifest {
  job: string
  step: number
  generation: number
  generationStart: number
}

/** Prepares a run for resuming when its job has this checkpoint, and returns the step from which it would resume. */
async function resumeWith(run: string, manifest: Manifest, fork?: Fork): Promise<number> {
  const content = Buffer.from(JSON.stringify(manifest))
  const files = checkpointFiles(checkpointName(manifest.step)).map(name => ({ name, cid: name, bytes: content.length, branch: fork?.id }))
  const service = { files: async () => files, file: () => [content], job: async () => ({ forks: fork && [fork] }) }
  await RunFolder.catchUp(run, service as unknown as NodeService, manifest.job)
  return Number(basename(newestCheckpoint(run)!))
}

t.test('a run resumes from the kept branch, although its folder has a higher step of a discarded one', async t => {
  const run = t.testdir()
  const fork = { parent: '', generation: 2, step: 10, voters: ['a'] }
  const manifest = { job: 'first', generation: 2, generationStart: 10 }
  t.equal(await resumeWith(run, { ...manifest, step: 50 }, { ...fork, id: 'a' }), 50)
  t.equal(await resumeWith(run, { ...manifest, step: 30 }, { ...fork, id: 'b' }), 30)
})

t.test('a run resumes from what its job has written after a return to an earlier step', async t => {
  const run = t.testdir()
  t.equal(await resumeWith(run, { job: 'first', step: 50, generation: 1, generationStart: 0 }), 50)
  t.equal(await resumeWith(run, { job: 'first', step: 20, generation: 2, generationStart: 10 }), 20)
  t.equal(await resumeWith(run, { job: 'second', step: 30, generation: 1, generationStart: 20 }), 30)
})

t.test('a branch deletes no checkpoint of an earlier job of the run', async t => {
  const run = t.testdir()
  await resumeWith(run, { job: 'earlier', step: 40, generation: 1, generationStart: 0 })
  const fork = { id: 'a', parent: '', generation: 1, step: 0, voters: [] }
  await resumeWith(run, { job: 'later', step: 50, generation: 1, generationStart: 40 }, fork)
  t.same(readdirSync(join(run, 'checkpoints')), ['00000040', '00000050'])
})
