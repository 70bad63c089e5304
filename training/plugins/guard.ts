import { createContext, Script } from 'node:vm'
import { CrashedError, GradmeshError, InvalidParametersError } from '../../common/index.ts'

/** The time limit of one call. It is below the coordinator's heartbeat timeout, so that a trainer can still report why it stopped. */
const CALL_TIMEOUT_MS = 4000
/** A call that processes an array gets one more millisecond for this many floats. */
const FLOATS_PER_MS = 1000
const MAX_MESSAGE_LENGTH = 300

/** Only a script can be given a time limit, so calls go through one. */
const trampoline = new Script('work()')
let context: { work?: () => unknown } | undefined
/** Whether a call with a time limit is in progress. The calls that it makes need no limit of their own. */
let watching = false
let failureListener: ((error: GradmeshError) => void) | undefined

/** Sets the function that learns of the first failure of each plug-in in this thread, before the error is thrown. */
export function onPluginFailure(listener: (error: GradmeshError) => void): void {
  failureListener = listener
}

/**
 * Calls the code of one plug-in, and turns an exception or an endless loop into a one-line error that names the plug-in. A failure may
 * leave the plug-in's state half updated, so every later call throws the same error. This protects against mistakes and is not a sandbox.
 */
export class Guard {
  readonly #subject: string
  readonly #locate: (error: Error) => string | undefined
  #failure: GradmeshError | undefined
  /** Describes the latest call. */
  #where = ''

  /**
   * @param subject - the start of each message, such as `the strategy mine.ts`
   * @param locate - returns the file and the line of the plug-in's source at which an error was thrown
   */
  constructor(subject: string, locate: (error: Error) => string | undefined = () => undefined) {
    this.#subject = subject
    this.#locate = locate
  }

  /**
   * @param where - completes the sentence "The strategy threw …", such as `in step()`
   * @param options.floats - the size of the arrays that the call processes
   * @param options.validates - whether the call checks its input, so that a GradmeshError is an answer and not a failure
   * @throws InvalidParametersError, or CrashedError if the call did not return although it was not computing
   */
  call<T>(where: string, work: () => T, { floats = 0, validates = false } = {}): T {
    if (this.#failure !== undefined) throw this.#failure
    this.#where = where
    try {
      return this.limit(work, Math.floor(floats / FLOATS_PER_MS))
    } catch (error) {
      if (validates && error instanceof GradmeshError) throw error
      const place = error instanceof Error ? this.#locate(error) : undefined
      return this.fail(`threw ${where}${place === undefined ? '' : ` at ${place}`}: ${firstLine(error)}`, error)
    }
  }

  /** Runs `work` under a time limit. Setting one starts a thread, so a caller that makes many short calls can put them under one. */
  limit<T>(work: () => T, extraMs: number): T {
    if (watching) return work()
    const timeoutMs = CALL_TIMEOUT_MS + extraMs
    const before = process.cpuUsage()
    try {
      return withTimeout(work, timeoutMs)
    } catch (error) {
      if ((error as NodeJS.ErrnoException | undefined)?.code !== 'ERR_SCRIPT_EXECUTION_TIMEOUT') throw error
      const problem = `did not return within ${Math.round(timeoutMs / 1000)} s ${this.#where}`
      const { user, system } = process.cpuUsage(before)
      if ((user + system) / 1000 > timeoutMs / 50) return this.fail(`${problem}; look for an endless loop`)
      // A process that was suspended in the middle of a call must be restarted, but its job is not at fault.
      return this.#record(new CrashedError(`${this.#subject} ${problem}; it blocks, or its process was suspended`))
    }
  }

  /** Reports a mistake of the plug-in. @param problem - the rest of the sentence, after the subject */
  fail(problem: string, cause?: unknown): never {
    return this.#record(new InvalidParametersError(`${this.#subject} ${problem}`, { cause }))
  }

  #record(error: GradmeshError): never {
    if (this.#failure === undefined) {
      this.#failure = error
      failureListener?.(error)
    }
    throw this.#failure
  }
}

function withTimeout<T>(work: () => T, timeout: number): T {
  context ??= createContext({})
  context.work = work
  watching = true
  try {
    return trampoline.runInContext(context, { timeout, displayErrors: false })
  } finally {
    watching = false
    context.work = undefined
  }
}

export function firstLine(error: unknown): string {
  return String(error).split('\n')[0]!.slice(0, MAX_MESSAGE_LENGTH)
}
