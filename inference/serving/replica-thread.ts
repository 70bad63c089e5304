/** The compute thread of a replica. A batch blocks its thread, which would otherwise delay the replica's heartbeats. */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { connectToParent } from '../../system/ipc/index.ts'
import type { Log } from '../../training/engines/pytorch/index.ts'
import type { ModelPython } from '../environment.ts'
import { CODE_FILE, WEIGHTS_FILE } from '../job/plan.ts'
import { OnnxModel } from '../onnx-model.ts'
import { Predictor } from '../predictor.ts'
import type { OutputTensor } from '../types.ts'
import { ServedModule } from './pytorch.ts'
import { decodeTensors, type ElementType, type EncodedTensors, encodeTensors, fromRaw, mapValues, type Tensors, toRaw } from './tensors.ts'
import { MODEL_FILE, SIGNATURE_FILE, type Signature } from './types.ts'

interface LoadRequest extends ModelPython {
  folder: string
  provider: string
  threads: number
}

export interface ReplicaThread {
  calls: { load(request: LoadRequest): void; compute(inputs: EncodedTensors): EncodedTensors }
}

export interface ReplicaThreadParent {
  notices: { log(entry: { level: Parameters<Log>[0]; lines: string[] }): void }
}

type Run = (inputs: Tensors) => Promise<Record<string, OutputTensor>>

let run: Run

async function compute(inputs: EncodedTensors): Promise<EncodedTensors> {
  const outputs = await run(decodeTensors(inputs))
  return encodeTensors(mapValues(outputs, ({ type, shape, data }, name) => toRaw(name, type as ElementType, shape, data)))
}

async function load(request: LoadRequest): Promise<void> {
  const signature: Signature = JSON.parse(await readFile(join(request.folder, SIGNATURE_FILE), 'utf8'))
  run = await (signature.pytorch === undefined ? loadOnnx : loadPytorch)(request, signature)
}

async function loadOnnx({ folder, provider, threads }: LoadRequest, { outputs }: Signature): Promise<Run> {
  const model = await OnnxModel.read(join(folder, MODEL_FILE), { name: 'the model' })
  const predictor = await Predictor.load(model, { provider, threads, outputs: outputs.map(({ name }) => name) })
  return inputs => predictor.run(mapValues(inputs, fromRaw))
}

async function loadPytorch({ folder, provider, threads, python, env }: LoadRequest, signature: Signature): Promise<Run> {
  const files = { code: join(folder, CODE_FILE), weights: join(folder, WEIGHTS_FILE) }
  const trained = { ...files, settings: signature.pytorch!.settings, description: signature.description }
  const log: Log = (level, lines) => parent.notify('log', { level, lines })
  const module = await ServedModule.open({ python, env, run: trained, provider, threads, log }, signature)
  // This ends the thread, and thereby the replica, which its node then restarts.
  void module.broken.then(error => Promise.reject(error))
  return inputs => module.run(inputs)
}

const parent = connectToParent<ReplicaThreadParent, ReplicaThread>({ calls: { load, compute } })
