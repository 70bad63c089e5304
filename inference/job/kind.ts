import { moduleUrl, processActor } from '../../actors/index.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { namesLocations } from '../../datasets/index.ts'
import { type Environments, type JobKind, parseSpec, type WorkerCalls } from '../../jobs/index.ts'
import type { SharedData } from '../../training/hosting.ts'
import { pinnedTo } from '../../training/hosting.ts'
import { requiredFeatures, requirementsFile } from '../environment.ts'
import { jobOfModelFolder } from '../job-model-folder.ts'
import type { InferenceInit } from './messages.ts'
import { type InferenceRecord, inferenceRecord, specSchema } from './records.ts'
import { prepareJob } from './submission.ts'

const InferenceWorker = processActor<WorkerCalls>('inference-worker', {
  process: moduleUrl(import.meta.url, './process'),
  remote: false,
  restart: { intensity: 5, window: 60_000, backoff: 100 }
})

/**
 * Returns the kind of job that tests a model, predicts with it or extracts its features.
 *
 * @param data - gives access to the node's data
 * @param python - the node's interpreter for PyTorch models, if it has one
 */
export function inferenceKind(
  data: Pick<SharedData, 'forSubmission' | 'forTrainer'>,
  python?: string,
  environments?: Environments
): JobKind<InferenceRecord> {
  return {
    name: 'inference',
    records: inferenceRecord,
    worker: InferenceWorker,
    resultFiles: /^parts\/\d{3}$/,
    otherFiles: /^model\/(model\.(onnx|onnx\.data|safetensors)|requirements\.safetensors|(code|plan|packages)\.json)$/,
    parseSpec(input) {
      const spec = parseSpec(specSchema, input)
      const { task, layers = [] } = spec
      if ((task === 'features') !== layers.length > 0)
        throw new InvalidParametersError('layers must be given for features, and only for them')
      const clash = layers.find((name, i) => layers.indexOf(name) < i || name === 'id' || name === 'label')
      if (clash !== undefined) throw new InvalidParametersError(`the output would have two columns called '${clash}'; name each layer once`)
      return spec
    },
    requiredFeatures,
    filesOf: spec => [spec.model, spec.weights, requirementsFile(spec)],
    dataOf: ({ data }) => (data !== undefined && namesLocations(data) ? data : undefined),
    prepare: (spec, submission) =>
      prepareJob(spec, submission, data.forSubmission(spec, submission), { python, ...environments?.forSubmission }),
    describe: ({ spec, samples, partSize, inputs }) => ({
      epochSize: samples,
      parts: Math.ceil(samples / partSize),
      inputs,
      modelOf: jobOfModelFolder(spec.model)
    }),
    launch(record, device) {
      const argument: Partial<InferenceInit> = {
        data: data.forTrainer(record),
        python,
        ...environments?.forWorker,
        provider: device.kind === 'cpu' ? 'cpu' : (device.providers.find(name => name !== 'cpu') ?? 'cpu'),
        gpu: device.kind === 'gpu' ? device.uuid : undefined
      }
      // The worker loads ONNX Runtime in a thread, which cannot set this variable itself.
      return { argument, env: { ORT_DISABLE_TELEMETRY: process.env['ORT_DISABLE_TELEMETRY'] ?? '1', ...pinnedTo(device) } }
    }
  }
}
