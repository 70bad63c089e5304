// Turns the list of jobs into the list of runs. A job that resumes another one continues that job's run.
import type { JobStatus } from '../../api-types.ts'
import { progressOf, taskOf } from './format.ts'
import { settingsOf } from './settings.ts'

/** These settings differ between any two runs, or the list already shows them. */
const UNLISTED_SETTINGS = ['name', 'resume', 'model', 'strategy', 'scriptArgs']

/** Leaves out the jobs that a later job has resumed from their last checkpoint. */
export function latestOfRuns(jobs: JobStatus[]): JobStatus[] {
  const byId = new Map(jobs.map(job => [job.job, job]))
  const continues = ({ resumes }: JobStatus): boolean => {
    const earlier = resumes && byId.get(resumes.job)
    return earlier !== undefined && earlier.finished !== undefined && resumes?.step === Number(earlier.checkpoint ?? earlier.step)
  }
  const continued = new Set(jobs.filter(continues).map(({ resumes }) => resumes?.job))
  return jobs.filter(({ job }) => !continued.has(job))
}

/** Returns the jobs that a job continues, oldest first, as far as the mesh still has them. */
export function earlierJobs(job: JobStatus, jobs: JobStatus[]): JobStatus[] {
  const earlier = jobs.find(other => other.job === job.resumes?.job)
  const others = jobs.filter(other => other !== job)
  return earlier === undefined ? [] : [...earlierJobs(earlier, others), earlier]
}

/** Returns each training job's values of the settings in which the runs of its model differ, such as `lr=0.1`, by the job's id. */
export function differingSettings(jobs: JobStatus[]): Map<string, string[]> {
  const training = jobs.filter(job => taskOf(job) === 'train')
  const differences = new Map<string, string[]>()
  for (const runs of Map.groupBy(training, ({ spec }) => spec.model).values()) {
    const settings = runs.map(settingsOf)
    const names = namesThatDiffer(settings).filter(name => !UNLISTED_SETTINGS.includes(name))
    for (const [i, { job }] of runs.entries()) {
      const own = names.filter(name => settings[i].has(name)).map(name => `${name}=${settings[i].get(name)}`)
      differences.set(job, own)
    }
  }
  return differences
}

export function namesThatDiffer(settings: Map<string, string>[]): string[] {
  const names = new Set(settings.flatMap(one => [...one.keys()]))
  return [...names].filter(name => new Set(settings.map(one => one.get(name))).size > 1)
}

/** Returns the seconds that a running job still needs at its current throughput. */
export function remainingOf(job: JobStatus): number | undefined {
  const progress = progressOf(job)
  if (job.state !== 'running' || !progress || !job.samplesPerSecond) return undefined
  return (job.samples * (1 / progress - 1)) / job.samplesPerSecond
}

/** Says why a job ended before it was done. */
export function reasonOf({ state, message, stoppedBy }: JobStatus): string | undefined {
  if (state !== 'stopped') return message
  if (stoppedBy === undefined) return message === state ? 'It was asked to stop.' : message
  return message === undefined || message === state ? `It was stopped by ${stoppedBy}.` : `${message} (by ${stoppedBy})`
}
