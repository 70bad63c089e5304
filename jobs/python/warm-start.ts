// Starts a script's process from the node's spare if that is certain to change nothing, and otherwise cold.
//
// A spare stops at the first class or call in the script or in the project's modules. It also stops at an import of anything but a released
// package, and at one that starts a thread or uses the project, the network or a GPU. For a split model, it imports only PyTorch. A job
// starts cold if the imports, a file that they have read, the environment variables, the interpreter, `--seed`, `--threads` or `--memory`
// have changed. It always does with a shared Hugging Face model, or a `--python` that is a wrapper.
import { commandOf, JobProcess, type JobProcessInit, temporaryFolderFor } from './job-process.ts'
import type { SpareKey, SpareRecipe } from './spare-core.ts'
import type { TakenSpare } from './spares.ts'
import { takeOver } from './supervisor.ts'

/** A worker's access to the spare of its device. */
export interface SpareSource {
  take(key: SpareKey): Promise<TakenSpare>
  prepare(recipe: SpareRecipe): void
  /** Adds a line about a warm start, or about a spare that could not be used, to the job's log. */
  log(level: 'info' | 'debug', message: string): void
}

export interface WarmStart {
  spares: SpareSource
  settings: SpareKey['settings']
  /** Whether the terminal shows this trainer's output. A line from each trainer would fill it. */
  isShown: boolean
  signal?: AbortSignal | undefined
}

export interface StartedScript {
  child: JobProcess
  /** Asks the node for the next spare. */
  prepareSpare(needs: Pick<SpareRecipe, 'imports' | 'cores'>): void
}

export async function startScript(init: JobProcessInit, { spares, settings, isShown, signal }: WarmStart): Promise<StartedScript> {
  const log = (message: string): void => spares.log(isShown ? 'info' : 'debug', message)
  const key = { command: commandOf(init), settings }
  // A path in this job's folder, such as that of its shared models, will be another in the next job.
  const isRepeatable = !Object.values(init.env).some(value => init.folder !== undefined && value.includes(init.folder))
  const prepareSpare: StartedScript['prepareSpare'] = needs => void (isRepeatable && spares.prepare({ ...key, ...needs }))
  try {
    const { address, difference } = await spares.take(key)
    const answer = address && (await takeOver(address, temporaryFolderFor(init), signal))
    if (answer?.supervisor !== undefined) {
      const { imports, obstacle, supervisor } = answer
      const done = imports === 0 ? 'PyTorch' : `the script's first ${imports === 1 ? 'import' : `${imports} imports`}`
      log(`warm start: a spare process had loaded ${done}${obstacle === null ? '' : `, but no more, because ${obstacle}`}`)
      return { child: new JobProcess(init, supervisor), prepareSpare }
    }
    const reason = difference ?? answer?.difference
    if (reason !== undefined) log(`cold start, because ${reason}`)
  } catch (error) {
    if (!signal?.aborted) log(`cold start, because the spare process cannot be used: ${(error as Error).message}`)
  }
  return { child: new JobProcess(init), prepareSpare }
}
