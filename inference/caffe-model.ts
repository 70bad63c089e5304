import { InvalidParametersError, NotFoundError } from '../common/index.ts'
import {
  type CaffeInput,
  caffeModel,
  declaredShape,
  exportModel,
  initialise,
  loadWeights,
  parameterLayout,
  readMean,
  readWeights
} from '../models/index.ts'
import { find, MAX_WEIGHTS_BYTES, readBytes, readCaffe } from '../training/model/caffe-files.ts'
import { meanFiles } from '../training/model/caffe-mean.ts'

/** Converts a Caffe net in phase TEST, with its weights and its mean, to the bytes of an ONNX model. */
export async function caffeToOnnx(path: string, weights: string, input?: CaffeInput, signal?: AbortSignal): Promise<Uint8Array> {
  const files = await readCaffe(path, { signal })
  const { net, testNet, solver } = files
  const shape = input?.shape ?? declaredShape(testNet ?? net)
  if (shape === undefined) throw new InvalidParametersError(`${path} does not declare the shape of its samples; use its deploy.prototxt`)
  const means = new Map<string, Float32Array>()
  for (const name of meanFiles(files)) {
    const file = await find(name, path)
    if (file === undefined) throw new NotFoundError(`${path}: the mean_file '${name}' was not found; put it in the same folder`)
    means.set(name, readMean(await readBytes(file, MAX_WEIGHTS_BYTES, signal), file))
  }
  const states = { train: solver?.trainState, test: solver?.testState, testNet }
  const { graph, test } = caffeModel(net, { shape, scaling: input?.scaling, mean: name => means.get(name) }, states)
  const blobs = readWeights(await readBytes(weights, MAX_WEIGHTS_BYTES, signal), weights)
  loadWeights(test, [graph], blobs, weights)
  const layout = parameterLayout(graph)
  const untrained = layout.parameters.find(parameter => parameter.filler.type !== 'given')
  if (untrained !== undefined) throw new InvalidParametersError(`${weights} has no weights for '${untrained.name}' of ${path}`)
  const parameters = new Float32Array(layout.total)
  initialise(layout, 0, parameters)
  return exportModel(graph, layout, parameters)
}
