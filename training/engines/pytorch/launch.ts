/** Starts a Python process and has it load a model, for training or for inference. */

import { basename, dirname } from 'node:path'
import { AbortedError } from '../../../common/index.ts'
import type { SpareSource } from '../../../jobs/python/index.ts'
import { NO_GPUS, typedName } from '../../names/pytorch.ts'
import { type Exact, type PythonInit, PythonProcess } from './process.ts'
import type { Descriptions, Settings } from './schema.ts'
import { type UnpackedSource, unpackSource } from './source.ts'

export interface LaunchInit extends Omit<PythonInit, 'cwd'> {
  /** The path of the packed code, or with `isKeras` of a Keras file. */
  code: string
  isKeras?: boolean
  /** It is false if the module is built without the code. @default true */
  isPacked?: boolean
  /** The folder to unpack the code in. @default that of the packed code */
  scratch?: string | undefined
  /** A script's process that waits for its next stage. No new one is started then. */
  running?: PythonProcess | undefined
  /** It is set if a script may start in the node's spare process. */
  spares?: SpareSource | undefined
  provider: string
  /** The job's option of that name. */
  exchange?: string | undefined
  signal?: AbortSignal | undefined
}

/**
 * Returns the PyTorch device for one of a node's devices, or undefined if the module computes in the trainer's own memory. PyTorch may have
 * CUDA even where ONNX Runtime has only WebGPU. A job whose `exchange` is `device` treats a CPU as a device with memory of its own.
 */
export function deviceOf(provider: string, exchange?: string): string | undefined {
  const onCpu = exchange === 'device' ? 'cpu' : undefined
  return process.env['GRADMESH_TORCH_DEVICE'] || (provider === 'cpu' ? onCpu : 'cuda')
}

export async function launch<Given extends Settings & { mode: keyof Descriptions }>(init: LaunchInit, settings: Exact<Given, Settings>) {
  const { code, scratch, provider, threads, deterministic, signal, isKeras, isPacked = true } = init
  const folder = dirname(code)
  const inPlace: UnpackedSource = { source: folder, file: basename(code), builder: '', cwd: folder }
  const { cwd, ...source } = isKeras || !isPacked ? inPlace : await unpackSource(code, scratch, init.folders)
  // A check has no lease, unless its submission has put a GPU into the environment.
  const env = settings.mode === 'check' ? { ...NO_GPUS, ...init.env } : init.env
  const device = settings.mode === 'check' ? undefined : deviceOf(provider, init.exchange)
  const start = async (): Promise<PythonProcess> => {
    const { spares, output } = init
    if (spares === undefined || source.journal === undefined) return new PythonProcess({ ...init, env, cwd })
    // These take effect before the script's imports, in `prepare` of python/gradmesh_engine/script/main.py.
    const { file, journal } = source
    const seeds = { seed: settings.seed, drawsSeed: (settings as Settings).drawnSeed !== undefined }
    const early = { file, source: source.source, journal, threads, deterministic, device, ...seeds, split: settings.split }
    return await PythonProcess.forScript({ ...init, env, cwd }, { spares, settings: early, isShown: output?.isMain ?? true, signal })
  }
  const python = init.running ?? (await start())
  const abort = () => void python.close()
  signal?.addEventListener('abort', abort)
  try {
    signal?.throwIfAborted()
    const { result } = await python.call('open', { ...source, isKeras, threads, deterministic, device, ...(settings as Settings) })
    return { python, description: result as Descriptions[Given['mode']], file: typedName(source.file) }
  } catch (error) {
    await python.close()
    throw signal?.aborted ? new AbortedError('loading the model was aborted') : error
  } finally {
    signal?.removeEventListener('abort', abort)
  }
}
