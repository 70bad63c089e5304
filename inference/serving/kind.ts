import { constants, copyFile, mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { moduleUrl, processActor } from '../../actors/index.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { type Environments, type JobKind, parseSpec, type Submission, type WorkerCalls } from '../../jobs/index.ts'
import { pinnedTo } from '../../training/hosting.ts'
import { PYTORCH_ENGINE } from '../../training/names/pytorch.ts'
import { type ModelPython, packModelEnvironment, requiredFeatures, requirementsFile, withPackageAdvice } from '../environment.ts'
import { CODE_FILE, WEIGHTS_FILE } from '../job/plan.ts'
import { jobOfModelFolder } from '../job-model-folder.ts'
import { findPytorchRun, type PytorchRun } from '../pytorch-model.ts'
import { interpret } from '../scores.ts'
import { openTrainedModel } from '../trained-model.ts'
import { ServedModule } from './pytorch.ts'
import { type ServingRecord, servingRecord, specSchema } from './records.ts'
import { isElementType } from './tensors.ts'
import { MODEL_FILE, REPLICA_ACTOR, SIGNATURE_FILE, SIGNATURE_VERSION, type Signature } from './types.ts'

const Replica = processActor<WorkerCalls>(REPLICA_ACTOR, {
  process: moduleUrl(import.meta.url, './replica'),
  restart: { intensity: 5, window: 60_000, backoff: 100 }
})

type Spec = ServingRecord['spec']

/** A model that has been copied into the job's folder. */
interface Stored {
  signature: Signature
  files: string[]
}

/**
 * Returns the kind of job that keeps replicas of a model running. It has no results, and ends only when it is stopped.
 *
 * @param python - the node's interpreter for PyTorch models, if it has one
 */
export function servingKind(python?: string, environments?: Environments): JobKind<ServingRecord> {
  return {
    name: 'serving',
    records: servingRecord,
    worker: Replica,
    resultFiles: /(?!)/,
    otherFiles: /^model\/(model\.(onnx|onnx\.data|safetensors)|requirements\.safetensors|(code|signature|packages)\.json)$/,
    parseSpec: input => parseSpec(specSchema, input),
    requiredFeatures,
    filesOf: spec => [spec.model, spec.weights, requirementsFile(spec)],
    async prepare(spec, submission) {
      const { folder, addInputs } = submission
      const run = await findPytorchRun(spec.model, spec)
      await mkdir(join(folder, 'model'), { recursive: true })
      const { names, ...own } = await packModelEnvironment(spec, run, { python, ...environments?.forSubmission }, submission)
      const storing = run === undefined ? storeOnnx(spec, submission) : storePytorch(spec, submission, run, own)
      const { signature, files } = await storing.catch(withPackageAdvice(spec, run))
      await writeFile(join(folder, SIGNATURE_FILE), JSON.stringify(signature))
      return { spec, inputs: await addInputs([...files, ...names, SIGNATURE_FILE]) }
    },
    // A replica has no work to lose.
    describe: ({ spec, inputs }) => ({ epochSize: 0, inputs, idles: true, saving: 'on request', modelOf: jobOfModelFolder(spec.model) }),
    launch: (_, device) => ({
      argument: {
        provider: device.kind === 'cpu' ? 'cpu' : (device.providers.find(name => name !== 'cpu') ?? 'cpu'),
        gpu: device.kind === 'gpu' ? device.uuid : undefined,
        python,
        ...environments?.forWorker
      },
      // The replica loads ONNX Runtime in a thread, which cannot set this variable itself.
      env: { ORT_DISABLE_TELEMETRY: process.env['ORT_DISABLE_TELEMETRY'] ?? '1', ...pinnedTo(device) }
    })
  }
}

async function storeOnnx(spec: Spec, { folder, signal, warnings }: Submission): Promise<Stored> {
  const { onnx, description, loss } = await openTrainedModel(spec.model, { weights: spec.weights, signal })
  const unsupported = [...onnx.inputs, onnx.scores].find(({ type }) => !isElementType(type))
  if (unsupported !== undefined) {
    const { name, type } = unsupported
    throw new InvalidParametersError(`'${name}' of ${spec.model} has the type ${type}, which cannot be served; export it as float32`)
  }
  const outputs = onnx.outputs.filter(({ type }) => isElementType(type))
  for (const { name, type } of onnx.outputs) if (!isElementType(type)) warnings.push(`the ${type} output '${name}' is not served`)
  const interpretation = interpret(onnx, description ?? {}, loss)
  const { inputs, scores } = onnx
  return {
    signature: { version: SIGNATURE_VERSION, inputs, outputs, scores: scores.name, interpretation, description },
    files: await onnx.write(folder, MODEL_FILE)
  }
}

async function storePytorch(spec: Spec, { folder, signal, requires }: Submission, run: PytorchRun, python: ModelPython): Promise<Stored> {
  const device = { provider: 'cpu', threads: 1, scratch: join(folder, 'model') }
  const signature = await ServedModule.inspect({ ...python, run, ...device, signal }, spec.model, run.loss)
  requires.push(`engine:${PYTORCH_ENGINE}`)
  await copyFile(run.code, join(folder, CODE_FILE))
  // A hard link would let a rewritten run change a model that is being served.
  await copyFile(run.weights, join(folder, WEIGHTS_FILE), constants.COPYFILE_FICLONE)
  return { signature, files: [CODE_FILE, WEIGHTS_FILE] }
}
