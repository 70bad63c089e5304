import { moduleUrl, startOf } from '../../../actors/index.ts'
import { InvalidParametersError } from '../../../common/index.ts'
import { ForkedProcess } from '../../../system/ipc/index.ts'
import type { Engine, EngineContext } from '../../engines/engine.ts'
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
  python?: EngineContext['python']

  signal?: AbortSignal
}

/** The request to the process that reads a model. */
export interface PrepareData extends Omit<PrepareOptions, 'signal'> {
  /** `context.spec.model` is a local path or a zoo name. */
  context: Pick<EngineContext, 'spec' | 'data' | 'plan' | 'script'>
  /** The folder to write the job's model files to. */
  folder: string
}

export interface PreparedModel extends Pick<Engine['report'], 'differences' | 'batchNorm'> {
  /** The names of the job's model files, which have been written. A zoo model has none. */
  names: string[]
  /** The engine's notes on how the data reaches the model, and its sentences on what is trained. */
  notes: string[]
  summary?: string[]
  /** The number of trainable parameters. */
  parameters: number
  usesOwnOptimizer?: boolean | undefined
  /** What the engine has measured, and the floats of optimizer state for each trainable parameter. */
  measured?: (NonNullable<Engine['report']['measured']> & { optimizerFloats: number }) | undefined
}

/** What the process that reads a model offers. */
export interface PrepareProcess {
  calls: {
    prepare(request: PrepareData): PreparedModel
    /** Runs the trial batches of the prepared model. */
    tryModel(): void
  }
}

/**
 * Reads, checks and tries the model of a job that is about to be submitted. This happens in a child process, because a large model takes
 * seconds, and because a model that crashes ONNX Runtime or exhausts the memory must not end the node.
 *
 * @param folder - the folder to write the job's model files to
 * @throws InvalidParametersError, MalformedError, TooLargeError naming the file and the problem
 */
export async function prepareModel(context: PrepareData['context'], folder: string, options: PrepareOptions = {}): Promise<PreparedModel> {
  const { signal, ...request } = options
  signal?.throwIfAborted()
  // The output is ignored because ONNX Runtime prints every error that it also throws, with C++ source locations.
  const child = new ForkedProcess<PrepareProcess>(startOf(moduleUrl(import.meta.url, './prepare-worker')), {
    name: 'the process that reads the model'
  })
  const settings = { signal, subject: 'reading the model' }
  try {
    const prepared = await child.call('prepare', { context, folder, ...request }, settings)
    await child.call('tryModel', undefined, settings).catch(error => {
      if (child.exit === undefined) throw error
      // The trial was too large for this machine. The trainers may run on larger ones, and they report any error themselves.
      if (!CRASH_SIGNALS.includes(child.exit.text)) return
      const advice = 'check the model for an integer division by zero or an invalid index'
      throw new InvalidParametersError(`${context.spec.model}: ONNX Runtime crashed (${child.exit.text}) on a trial batch; ${advice}`)
    })
    return prepared
  } finally {
    // The caller may remove the folder next, so the process must have stopped writing.
    await child.stop()
  }
}
