/** Compares a script with its original, and then its run in one process with one through failures. */
import { execFile } from 'node:child_process'
import { existsSync } from 'node:fs'
import { mkdir, readdir, readFile } from 'node:fs/promises'
import { join, resolve } from 'node:path'
import { promisify } from 'node:util'
import { DeadlineError, GradmeshError, InvalidParametersError } from '../../common/index.ts'
import { counted } from '../../common/text/index.ts'
import type { JobStatus } from '../../node/service-types.ts'
import { compareWithOriginal, type Difference, type OriginalInit, type OriginalReport, pathWithEngine } from './original.ts'
import { ObservedRun } from './runs.ts'

/** One step each before the kill, with it, after the join, and after the resume. */
export const MIN_STEPS = 4
/** The trainers count as hung if they have done nothing for this long, and for this many times the duration of the whole reference. */
const MIN_PATIENCE_MS = 60_000
const PATIENCE_FACTOR = 3

export interface VerificationInit extends OriginalInit {
  /** The path of the unported script. */
  original: string | undefined
  trainers: number
}

/** python/gradmesh_engine/verify/compare.py writes most of it. */
export interface Verdict {
  steps: number
  difference: Difference | null
  /** It is null if the script was not compared with stock PyTorch. */
  original: Pick<OriginalReport, 'steps' | 'notCompared' | 'whole'> | null
  /** Why the run with failures has not reached its end. */
  failure: string | null
  device: 'CPU' | 'GPU'
  /** The names of the logged values and of the files that were compared. */
  logged: string[]
  files: string[]
  skippedFiles: string[]
  /** A sentence for each variable whose value a new trainer lacks. */
  lostVariables: string[]
}

/** @throws InvalidParametersError if the script fails in one process, or is too short */
export async function verify(init: VerificationInit): Promise<Verdict> {
  if (init.original === undefined) return { ...(await compareWithItself(init)), original: null }
  init.onProgress(`comparing up to ${init.steps} steps with the original under stock PyTorch, and then the rest of both trainings`)
  const { difference, device, ...original } = await compareWithOriginal(init, init.original)
  if (difference === null) return { ...(await compareWithItself(init)), original }
  return { steps: original.steps, difference, original, device, failure: null, logged: [], files: [], skippedFiles: [], lostVariables: [] }
}

async function compareWithItself(init: VerificationInit): Promise<Omit<Verdict, 'original'>> {
  const { folder, flags, onProgress } = init
  await mkdir(join(folder, 'records'))
  onProgress(`training up to ${init.steps} steps in one process`)
  const started = performance.now()
  const alone = await ObservedRun.start(
    init,
    { ...flags, trainers: 1, out: join(folder, 'reference') },
    { role: 'reference', steps: init.steps }
  )
  const { state, message } = await alone.ended
  // The job's own count includes the steps that a script has left before their inner loop.
  const steps = (await readdir(folder)).filter(name => name.startsWith('gradient-')).length
  if (state !== 'done') throw new InvalidParametersError(`the script fails in one process: ${message ?? state}`)
  if (steps < MIN_STEPS) {
    throw new InvalidParametersError(
      `the script ends after ${counted(steps, 'step')}, but a kill, a join and a resume need ${MIN_STEPS}; give it more epochs or samples`
    )
  }
  if (existsSync(join(folder, 'later-stages')))
    init.context.warn('the script trains several times, and only its first stage is verified through the failures')
  const patienceMs = Math.max(MIN_PATIENCE_MS, PATIENCE_FACTOR * (performance.now() - started))
  const killAfter = Math.floor(steps / 3)
  const stopAfter = Math.max(killAfter + 2, Math.floor((2 * steps) / 3))
  const failure = await trainThroughFailures(init, { killAfter, stopAfter, patienceMs }).catch(error => {
    if (error instanceof InvalidParametersError) return error.message
    if (!(error instanceof DeadlineError)) throw error
    return `${error.message}; look for code that waits for something, or that only some trainers run`
  })
  const { roles, ...compared } = await compare(init, killAfter, failure === undefined)
  if (failure === undefined && compared.difference === null && !(roles.includes('joined') && roles.includes('resumed')))
    throw new GradmeshError('the job has ended before a new trainer could take a step, so nothing is verified; raise --steps')
  return { steps, failure: failure ?? null, ...compared }
}

/**
 * The trainers pause after the step with the kill and after the last one before the stop, so nothing depends on their speed.
 *
 * @returns why the run has failed, if it has
 */
async function trainThroughFailures(
  init: VerificationInit,
  { killAfter, stopAfter, patienceMs }: { killAfter: number; stopAfter: number; patienceMs: number }
): Promise<string | undefined> {
  const { flags, steps, trainers, onProgress } = init
  const [out, joinAfter] = [join(init.folder, 'run'), killAfter + 1]
  const ending = async (run: ObservedRun): Promise<JobStatus> => {
    await run.until(() => false, patienceMs)
    return await run.ended
  }
  onProgress(`training on ${trainers} trainers, and killing the main one in step ${joinAfter}`)
  const run = await ObservedRun.start(
    init,
    { ...flags, trainers, out },
    { role: 'first', steps, killAfter, pauses: [joinAfter, stopAfter] }
  )
  if (await run.until(() => run.countPaused(joinAfter) >= trainers - 1, patienceMs)) {
    onProgress(`adding a trainer after step ${joinAfter}`)
    run.release('joining')
    // The trainers are frozen for the vote on the generation that has the new one.
    await run.until(() => run.hasTrainer('frozen'), patienceMs)
    run.release(joinAfter)
  }
  if (await run.until(() => run.countPaused(stopAfter) >= trainers, patienceMs)) {
    onProgress(`stopping after step ${stopAfter}, and resuming`)
    const released = run.until(() => run.hasTrainer('stopped'), patienceMs).then(() => run.release(stopAfter))
    await Promise.all([run.stop(), released])
  }
  let status = await ending(run)
  if (status.state === 'stopped') {
    const resumed = { resume: out, trainers, env: flags.env }
    status = await ending(await ObservedRun.start(init, resumed, { role: 'resumed', steps }))
  }
  return status.state === 'done' ? undefined : (status.message ?? status.state)
}

async function compare({ python, folder, context, signal }: VerificationInit, killAfter: number, isComplete: boolean) {
  const env = { ...process.env, PYTHONPATH: pathWithEngine() }
  const args = ['-m', 'gradmesh_engine.verify', folder, String(killAfter), isComplete ? 'complete' : 'incomplete']
  await promisify(execFile)(python.includes('/') ? resolve(context.cwd, python) : python, args, { cwd: folder, env, signal }).catch(
    cause => {
      throw new GradmeshError(`the runs could not be compared: ${cause.stderr?.trim().split('\n').at(-1) || cause.message}`, { cause })
    }
  )
  return JSON.parse(await readFile(join(folder, 'report.json'), 'utf8')) as Omit<Verdict, 'steps' | 'failure' | 'original'> & {
    roles: string[]
  }
}
