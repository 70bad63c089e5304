import { fork } from 'node:child_process'
import { AbortedError, CrashedError, fromWireError, InvalidParametersError, type WireError } from '../../../common/index.ts'
import { childArgs, moduleUrl, startOf } from '../../runtime/index.ts'
import type { EngineContext } from '../engines/engine.ts'
import type { CheckpointRequest } from './check-checkpoint.ts'
import type { SnapshotRequest } from './restore.ts'
import type { Trial } from './trial.ts'

/** Signals that end a process whose native code has crashed. */
const CRASH_SIGNALS: readonly string[] = ['SIGFPE', 'SIGSEGV']

export interface PrepareOptions {
  /** A snapshot to convert to a checkpoint. */
  snapshot?: SnapshotRequest
  /** A checkpoint that has to fit the model. */
  checkpoint?: CheckpointRequest
  /** Batches that the model has to process. */
  trial?: Trial
  /** The URLs of the node's engine modules. */
  engines?: string[]
  /** Receives the engine's notes on how the data reaches the model. */
  onNote?(note: string): void
  /** Receives the engine's sentences on what is trained, if it has any. */
  onSummary?(summary: string[]): void
  /** Receives the number of trainable parameters. */
  onParameters?(count: number): void
  signal?: AbortSignal
}

/** The request to the process that reads a model. */
export interface PrepareData extends Omit<PrepareOptions, 'signal' | 'onNote' | 'onSummary' | 'onParameters'> {
  /** `context.spec.model` is a local path or a zoo name. */
  context: Pick<EngineContext, 'spec' | 'data' | 'plan'>
  /** The folder to write the job's model files to. */
  folder: string
}

/** The process sends the names of the files when they are written, and then either `done` or an error. */
export type PrepareReply =
  | { names: string[]; notes: string[]; summary?: string[]; parameters: number }
  | { done: true }
  | { error: WireError }

/**
 * Reads, checks and tries the model of a job that is about to be submitted. This happens in a child process, because a large model takes
 * seconds, and because a model that crashes ONNX Runtime or exhausts the memory must not end the node.
 *
 * @param folder - the folder to write the job's model files to
 * @returns the names of those files, which is empty for a zoo model
 * @throws InvalidParametersError, MalformedError, TooLargeError naming the file and the problem
 */
export async function prepareModel(context: PrepareData['context'], folder: string, options: PrepareOptions = {}): Promise<string[]> {
  const { signal, snapshot, checkpoint, trial, engines } = options
  signal?.throwIfAborted()
  const execArgv = childArgs()
  // The output is ignored because ONNX Runtime prints every error that it also throws, with C++ source locations.
  const child = fork(startOf(moduleUrl(import.meta.url, './prepare-worker')), [], {
    ...(execArgv && { execArgv }),
    serialization: 'advanced',
    stdio: ['ignore', 'ignore', 'ignore', 'ipc']
  })
  const done = Promise.withResolvers<string[]>()
  const closed = Promise.withResolvers<void>()
  let names: string[] | undefined
  child.on('message', (reply: PrepareReply) => {
    if ('error' in reply) done.reject(fromWireError(reply.error))
    else if ('names' in reply) {
      names = reply.names
      options.onParameters?.(reply.parameters)
      for (const note of reply.notes) options.onNote?.(note)
      if (reply.summary?.length) options.onSummary?.(reply.summary)
    } else done.resolve(names!)
  })
  child.on('error', error => done.reject(new CrashedError(`the process that reads the model failed: ${error.message}`)))
  child.on('close', (code, killedBy) => {
    closed.resolve()
    if (names === undefined) done.reject(new CrashedError(`the process that reads the model ended (${killedBy ?? `exit code ${code}`})`))
    else if (killedBy !== null && CRASH_SIGNALS.includes(killedBy)) {
      const problem = `ONNX Runtime crashed (${killedBy}) on a trial batch; check the model for an integer division by zero or an invalid index`
      done.reject(new InvalidParametersError(`${context.spec.model}: ${problem}`))
    }
    // The trial was too large for this machine. The trainers may run on larger ones, and they report any error themselves.
    else done.resolve(names)
  })
  const abort = () => done.reject(new AbortedError('reading the model was aborted'))
  signal?.addEventListener('abort', abort, { once: true })
  try {
    child.send({ context, folder, snapshot, checkpoint, trial, engines } satisfies PrepareData)
    return await done.promise
  } finally {
    signal?.removeEventListener('abort', abort)
    // The caller may remove the folder next, so the process must have stopped writing.
    if (child.kill('SIGKILL')) await closed.promise
  }
}
