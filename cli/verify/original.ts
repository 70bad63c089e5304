/** Compares a script with its unported form. python/gradmesh_engine/verify/original.py runs that under stock PyTorch. */
import { mkdir, readFile, rm } from 'node:fs/promises'
import { createRequire } from 'node:module'
import { basename, delimiter, dirname, join } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import type { RunFlags } from '../../library/commands.ts'
import { writeAtomically } from '../../system/disk/index.ts'
import { runsModule } from '../../training/names/pytorch.ts'
import { ObservedRun, type RunsInit } from './runs.ts'

/** This much of the original's error output is shown if it fails. */
const MAX_ERROR_CHARACTERS = 4000
const MAX_ERROR_LINES = 12
/** After the steps whose gradients are compared, the port trains on for at most this long. */
const FURTHER_SECONDS = 60

export interface Difference {
  step: number
  place: string
  object: string
  how: string
  cause: string
}

export interface OriginalReport {
  steps: number
  difference: Difference | null
  /** What could not be compared, and why. */
  notCompared: string | null
  device: 'CPU' | 'GPU'
  /** The comparison of the whole trainings. */
  whole: {
    /** The numbers of steps, printed lines and file names that were compared. */
    steps: number
    lines: number
    files: number
    /** Why the scripts have not reached their ends. */
    unfinished: string | null
    /** What could not be compared after the first steps, and why. */
    parted: string | null
  }
}

/** `microBatchSize` is set if the comparison is to be repeated with it. */
type Attempt = OriginalReport & { microBatchSize: number | null }

export interface OriginalInit extends RunsInit {
  flags: RunFlags & { model: string; project: string }
  python: string
  steps: number
  /** Variables that hide all GPUs but one, as from a trainer. */
  gpuVariables: Record<string, string>
  onProgress(text: string): void
}

/** Returns a value for PYTHONPATH with which Python finds the engine. */
export function pathWithEngine(others = process.env['PYTHONPATH']): string {
  const packages = join(dirname(createRequire(import.meta.url).resolve('gradmesh/package.json')), 'python')
  return [packages, others].filter(Boolean).join(delimiter)
}

/**
 * The port gets a run of its own, because the other runs of a verification have shorter epochs than the original. If its micro-batches
 * give it other random numbers than the original's batches, it gets a second one, in which they have the size of those.
 *
 * @throws InvalidParametersError if either script fails
 */
export async function compareWithOriginal(verification: OriginalInit, original: string): Promise<OriginalReport> {
  const { microBatchSize, ...report } = await compareOnce(verification, original)
  if (microBatchSize === null || report.difference !== null) return report
  verification.onProgress(`comparing again with micro_batch_size=${microBatchSize}, so that both scripts draw the same random numbers`)
  const { microBatchSize: _, ...second } = await compareOnce(verification, original, microBatchSize)
  return second
}

async function compareOnce(verification: OriginalInit, original: string, microBatchSize?: number): Promise<Attempt> {
  const folder = join(verification.folder, 'original')
  const init = { ...verification, folder }
  await mkdir(folder)
  const plan = { role: 'port', steps: init.steps, seconds: FURTHER_SECONDS, microBatchSize } as const
  const port = await ObservedRun.start(init, { ...init.flags, trainers: 1, out: join(folder, 'port') }, plan)
  const { state, message } = await port.ended
  if (state !== 'done') throw new InvalidParametersError(`the script fails in one process: ${message ?? state}`)
  const report = await runOriginal(init, original, port.variables)
  await rm(folder, { recursive: true })
  return report
}

async function runOriginal(init: OriginalInit, original: string, variables: Record<string, string>): Promise<Attempt> {
  const { folder, python, signal, flags } = init
  const { archiveOfFolder, listProject, openPrivateFolder, withLocalPaths } = await import('../../files/projects/index.ts')
  const { JobProcess } = await import('../../jobs/python/index.ts')
  const archive = join(folder, 'project.archive')
  await writeAtomically(archive, archiveOfFolder(flags.project, await listProject(flags.project)))
  const copy = await openPrivateFolder({ folder, archive, origin: flags.project, isIsolated: true })
  const script = runsModule(original) ? basename(original) : copy.root + original
  const args = [
    '-B',
    '-m',
    'gradmesh_engine.verify.original',
    folder,
    copy.journal,
    script,
    ...withLocalPaths(flags.scriptArgs ?? [], copy)
  ]
  const env = { ...init.gpuVariables, ...variables, PYTHONHASHSEED: '0', PYTHONPATH: pathWithEngine(variables['PYTHONPATH']) }
  signal.throwIfAborted()
  const child = new JobProcess({ python, env, args, cwd: copy.cwd })
  const kill = () => child.kill('SIGKILL')
  signal.addEventListener('abort', kill)
  let errors = ''
  child.stdout.resume()
  child.stderr.on('data', chunk => {
    errors = (errors + chunk).slice(-MAX_ERROR_CHARACTERS)
  })
  const exit = await child.ended.finally(() => signal.removeEventListener('abort', kill))
  return await readFile(join(folder, 'original.json'), 'utf8').then(JSON.parse, () => {
    const lines = errors.replaceAll(copy.root, '').trim().split('\n').slice(-MAX_ERROR_LINES)
    const cause = exit.signal === null ? lines.pop() || `it exits with code ${exit.code}` : `it was killed by ${exit.signal}`
    throw new InvalidParametersError([`the original fails under stock PyTorch: ${cause}`, ...lines].join('\n  | '))
  })
}
