import { dirname, join } from 'node:path'
import { InvalidParametersError, NotFoundError } from '../../../common/index.ts'
import {
  type CaffeModel,
  type CaffeNet,
  caffeData,
  caffeModel,
  freezeParameters,
  loadWeights,
  parseLoss,
  readWeights,
  trainingGraph
} from '../../../models/index.ts'
import { type CaffeFiles, find, MAX_WEIGHTS, readBytes, readCaffe } from './caffe-files.ts'
import { carriedMeans, collectMeans, meanFiles, meanOf } from './caffe-mean.ts'
import { restore, snapshot } from './caffe-snapshot.ts'
import { jobOf } from './caffe-solver.ts'
import { ownData } from './caffe-sources.ts'
import { labelsFor } from './labels.ts'
import type { ModelContext, ModelSource, OpenedModel } from './source.ts'

/** What a file of weights is called in a job. */
const WEIGHTS = 'weights.caffemodel'

/** A net of Caffe's, or a solver with its nets. */
export const caffeSource: ModelSource = {
  ending: '.prototxt',
  takesWeights: true,
  async collect(path, name, options) {
    const read = await readCaffe(path, options)
    const { text, nets } = read
    const encode = (content: string) => new TextEncoder().encode(content)
    const files = [
      { name, content: encode(text) },
      ...Array.from(nets, ([name, text]) => ({ name, content: encode(text) })),
      ...(await collectMeans(read, path, options.signal))
    ]
    if (options.weights === undefined) return files
    const content = await readBytes(options.weights, MAX_WEIGHTS, options.signal)
    readWeights(content, options.weights)
    return [...files, { name: WEIGHTS, content }]
  },
  async settings(path, options) {
    const files = await readCaffe(path, options)
    const weights = await weightsOf(files, path)
    return { ...jobOf(files), ...(weights === undefined ? {} : { weights }) }
  },
  async data(path, options) {
    return await ownData(await readCaffe(path, options), path)
  },
  async notes(path, options) {
    const files = await readCaffe(path, options)
    const { solver, net } = files
    const { source } = caffeData(net, 'TRAIN', solver?.trainState)
    const own = options.data === undefined ? undefined : await ownData(files, path).catch(() => undefined)
    const kept = source === undefined || (own !== undefined && own === options.data)
    const replaced = kept ? [] : [`source '${source}': the data of --data takes its place`]
    if (!kept && /^images:(?!.*[?&]bgr=1)/.test(options.data ?? ''))
      replaced.push("colours: --data images: puts red first; weights and means made for Caffe's own data want blue first, ?bgr=1")
    for (const file of meanFiles(files)) {
      if ((await find(file, path)) === undefined)
        replaced.push(`mean_file '${file}' is not there: the mean of the training data takes its place`)
    }
    return [...replaced, ...(solver?.notes ?? [])]
  },
  async open(path, context, options) {
    const files = await readCaffe(path, { ...options, carried: true })
    const weights =
      context.spec.weights === undefined ? undefined : await readBytes(join(dirname(path), WEIGHTS), MAX_WEIGHTS, options.signal)
    return await openCaffe(files, context, { weights, means: await carriedMeans(files, path, options.signal) }, options)
  }
}

/** The weights that a solver names. */
async function weightsOf({ solver }: CaffeFiles, path: string): Promise<string | undefined> {
  const [file, ...more] = solver?.weights ?? []
  if (file === undefined) return undefined
  if (more.length > 0) throw new InvalidParametersError(`${path}: 'weights' names ${more.length + 1} files; leave one`)
  const found = await find(file, path)
  if (found === undefined) throw new NotFoundError(`${path}: the weights '${file}' are not there; put them beside it or give their path`)
  return found
}

async function openCaffe(
  files: CaffeFiles,
  context: ModelContext,
  { weights, means }: { weights: Uint8Array | undefined; means: ReadonlyMap<string, Float32Array> },
  options: { signal?: AbortSignal }
): Promise<OpenedModel> {
  const { spec, data } = context
  const { solver, net, testNet } = files
  const mean = meanFiles(files).every(file => means.has(file)) ? undefined : await meanOf(data, options.signal)
  const model = caffeModel(
    net,
    {
      shape: data.shape,
      ...(data.scaling === undefined ? {} : { scaling: data.scaling }),
      mean: file => means.get(file) ?? mean
    },
    {
      ...(solver?.trainState === undefined ? {} : { train: solver.trainState }),
      ...(solver?.testState === undefined ? {} : { test: solver.testState }),
      ...(testNet === undefined ? {} : { testNet })
    }
  )
  checkClasses(model, net, data.classes)
  if (weights !== undefined) loadWeights(model.train, [model.train.graph, model.graph], readWeights(weights, WEIGHTS), spec.weights!)
  const opened = trainable(model, context)
  labelsFor(opened.training.inputs.labels, data)
  return { ...opened, snapshot: state => snapshot(model, files, state), restore: (path, options) => restore(model, path, options) }
}

function trainable(model: CaffeModel, { spec: { loss, freeze = [] }, block = 1, portable = false, stages = 1 }: ModelContext): OpenedModel {
  const frozen = freeze.length === 0 ? {} : { freeze }
  const graph = freeze.length === 0 ? model.graph : freezeParameters(model.graph, freeze)
  const named = loss === undefined ? undefined : parseLoss(loss)
  const options = named === undefined ? model.training : { loss: named, evaluation: { graph: model.test.graph, loss: named } }
  return { graph, training: trainingGraph(model.train.graph, { ...options, ...frozen, block, portable, stages }) }
}

/** A classifier must tell as many classes apart as there are. */
function checkClasses({ train }: CaffeModel, net: CaffeNet, classes: number): void {
  const heads = new Set(train.heads.map(h => h.value))
  for (const layer of train.layers) {
    if (layer.string('type') !== 'SoftmaxWithLoss') continue
    for (const scores of heads) {
      const [, outputs] = train.graph.types.get(scores)!.shape
      if (typeof outputs === 'number' && outputs < classes && layer.strings('bottom')[0] === scores) {
        throw new InvalidParametersError(
          `${net.source.file}: '${scores}' tells ${outputs} classes apart and the data has ${classes}; give its layer as many outputs`
        )
      }
    }
  }
}
