import t from 'tap'
import { jobActor } from '../../../../actors/jobs/job-actor.ts'
import type { JobResult } from '../../../../actors/jobs/records.ts'
import { jobRecord } from '../../../../actors/training/job/records.ts'
import { NotFoundError } from '../../../../common/index.ts'
import { Meshes, until } from '../../runtime/meshes.ts'
import { jobOf } from './jobs.ts'

t.test('a job is made known again while it runs, and its actor goes long after it has ended', async t => {
  const { runtime } = (await Meshes.of(t, ['a'])).node('a')
  let known: Uint8Array | undefined
  const Job = jobActor({
    record: () => known,
    announce: (_, record) => {
      known = record
    },
    speaksFor: () => {}
  })
  runtime.register(Job)
  const job = runtime.at(Job, 'j1')
  const record = jobRecord.encode(jobOf())
  await job.call('submit', record)
  await job.call('look', null)
  t.same(known, record)
  const result: JobResult = { state: 'done', message: '', step: 1, samples: 8, finished: 1 }
  t.same(await job.call('end', result), result)
  await job.call('look', null)
  t.same((await job.call('status', null)).result, result, 'the mesh still knows it')
  known = undefined
  await job.call('look', null)
  await until('its end', () => !runtime.isActive(Job, 'j1'))
  t.equal(known, undefined)
  await t.rejects(job.call('status', null), NotFoundError)
})

t.test('who tells of a job that ended lately is told that it did, though the mesh has forgotten it', async t => {
  const { runtime } = (await Meshes.of(t, ['a'])).node('a')
  let known: Uint8Array | undefined = jobRecord.encode(jobOf())
  const Job = jobActor({ record: () => known, announce: () => t.fail('it has ended'), speaksFor: () => {} })
  runtime.register(Job)
  const job = runtime.at(Job, 'j1')
  const result: JobResult = { state: 'done', message: '', step: 1, samples: 8, finished: Date.now() }
  await job.call('end', result)
  const record = known
  known = undefined
  await job.call('look', null)
  t.same((await job.call('submit', record)).result, result)
})
