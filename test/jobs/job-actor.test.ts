import t from 'tap'
import { NotFoundError } from '../../common/index.ts'
import { jobActor } from '../../jobs/job-actor.ts'
import type { JobResult } from '../../jobs/records.ts'
import type { Mesh } from '../../mesh/index.ts'
import { jobRecord } from '../../training/job/records.ts'
import { Meshes, until } from '../actors/meshes.ts'
import { jobOf } from '../training/job/jobs.ts'

/** Defines the job actor on a mesh whose only record is `known.record`. */
function actorOver(known: { record?: Uint8Array }) {
  const records = {
    get: () => known.record && { payload: known.record },
    put(_kind: string, _key: string, record: Uint8Array) {
      known.record = record
    }
  }
  return jobActor({ records } as unknown as Mesh, { owner: () => 'a' })
}

t.test('a running job is announced again, and its actor is erased long after the job has ended', async t => {
  const { runtime } = (await Meshes.of(t, ['a'])).node('a')
  const known: { record?: Uint8Array } = {}
  const Job = actorOver(known)
  runtime.register(Job)
  const job = runtime.at(Job, 'j1')
  const record = jobRecord.encode(jobOf())
  await job.call('submit', record)
  await job.call('look', null)
  t.same(known.record, record)
  const result: JobResult = { state: 'done', message: '', step: 1, samples: 8, deviceMs: 0, ranMs: 0, preempted: 0, finished: 1 }
  t.same(await job.call('end', result), result)
  await job.call('look', null)
  t.same((await job.call('status', null)).result, result, 'the mesh still knows it')
  known.record = undefined
  await job.call('look', null)
  await until('its end', () => !runtime.isActive(Job, 'j1'))
  t.equal(known.record, undefined)
  await t.rejects(job.call('status', null), NotFoundError)
})

t.test('submitting a job that ended recently returns its result, even if the mesh has forgotten the job', async t => {
  const { runtime } = (await Meshes.of(t, ['a'])).node('a')
  const record = jobRecord.encode(jobOf())
  const known: { record?: Uint8Array } = { record }
  const Job = actorOver(known)
  runtime.register(Job)
  const job = runtime.at(Job, 'j1')
  const result: JobResult = { state: 'done', message: '', step: 1, samples: 8, deviceMs: 0, ranMs: 0, preempted: 0, finished: Date.now() }
  await job.call('end', result)
  known.record = undefined
  await job.call('look', null)
  t.equal(known.record, undefined, 'an ended job is not announced again')
  t.same((await job.call('submit', record)).result, result)
})
