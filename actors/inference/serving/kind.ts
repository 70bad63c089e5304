import { mkdir, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { InvalidParametersError } from '../../../common/index.ts'
import { type JobKind, parseSpec, type WorkerCalls } from '../../jobs/index.ts'
import { moduleUrl, processActor } from '../../runtime/index.ts'
import { NEW_TABLES_FEATURE, pinnedTo } from '../../training/hosting.ts'
import { jobOfModelFolder } from '../job-model-folder.ts'
import { interpret } from '../scores.ts'
import { openTrainedModel } from '../trained-model.ts'
import { type ServingRecord, servingRecord, specSchema } from './records.ts'
import { isElementType } from './tensors.ts'
import { MODEL_FILE, REPLICA_ACTOR, SIGNATURE_FILE, SIGNATURE_VERSION, type Signature } from './types.ts'

/** The kind of job that keeps replicas of a model running. It has no results, and ends only when it is stopped. */
export const servingKind: JobKind<ServingRecord> = {
  name: 'serving',
  records: servingRecord,
  worker: processActor<WorkerCalls>(REPLICA_ACTOR, {
    process: moduleUrl(import.meta.url, './replica'),
    restart: { intensity: 5, window: 60_000, backoff: 100 }
  }),
  resultFiles: /(?!)/,
  otherFiles: /^model\/(model\.onnx|signature\.json)$/,
  parseSpec: input => parseSpec(specSchema, input),
  async prepare(spec, { folder, signal, warnings, requires, addInputs }) {
    const { onnx, description, loss } = await openTrainedModel(spec.model, { weights: spec.weights, signal })
    const unsupported = [...onnx.inputs, onnx.scores].find(({ type }) => !isElementType(type))
    if (unsupported !== undefined) {
      const { name, type } = unsupported
      throw new InvalidParametersError(`'${name}' of ${spec.model} has the type ${type}, which cannot be served; export it as float32`)
    }
    const outputs = onnx.outputs.filter(({ type }) => isElementType(type))
    for (const { name, type } of onnx.outputs) if (!isElementType(type)) warnings.push(`the ${type} output '${name}' is not served`)
    const interpretation = interpret(onnx, description ?? {}, loss)
    // An entry point of release 0.2.0 would apply a newer description without checking its version.
    if ((description?.version ?? 1) > 1) requires.push(NEW_TABLES_FEATURE)
    const { inputs, scores } = onnx
    const signature: Signature = { version: SIGNATURE_VERSION, inputs, outputs, scores: scores.name, interpretation, description }
    await mkdir(dirname(join(folder, MODEL_FILE)), { recursive: true })
    await writeFile(join(folder, MODEL_FILE), onnx.bytes)
    await writeFile(join(folder, SIGNATURE_FILE), JSON.stringify(signature))
    return { spec, inputs: await addInputs([MODEL_FILE, SIGNATURE_FILE]) }
  },
  describe: ({ spec, inputs }) => ({ epochSize: 0, inputs, idles: true, modelOf: jobOfModelFolder(spec.model) }),
  launch: (_, device) => ({
    argument: {
      provider: device.kind === 'cpu' ? 'cpu' : (device.providers.find(name => name !== 'cpu') ?? 'cpu'),
      gpu: device.kind === 'gpu' ? device.uuid : undefined
    },
    // The replica loads ONNX Runtime in a thread, which cannot set this variable itself.
    env: { ORT_DISABLE_TELEMETRY: process.env['ORT_DISABLE_TELEMETRY'] ?? '1', ...pinnedTo(device) }
  })
}
