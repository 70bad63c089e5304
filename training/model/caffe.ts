import { dirname, join } from 'node:path'
import { InvalidParametersError, NotFoundError } from '../../common/index.ts'
import {
  type CaffeModel,
  type CaffeNet,
  caffeData,
  caffeModel,
  freezeParameters,
  loadNamedWeights,
  loadWeights,
  parseLoss,
  readWeights,
  trainingGraph
} from '../../models/index.ts'
import { isSafetensors } from '../names/model-file.ts'
import { type CaffeFiles, find, MAX_WEIGHTS_BYTES, readBytes, readCaffe } from './caffe-files.ts'
import { collectMeans, meanFiles, meanOf, storedMeans } from './caffe-mean.ts'
import { restore, snapshot } from './caffe-snapshot.ts'
import { jobOf } from './caffe-solver.ts'
import { netDataset } from './caffe-sources.ts'
import { inputsOf } from './inputs.ts'
import { checkLabelOptions, labelsFor } from './labels.ts'
import type { ModelContext, ModelSource, OpenedModel } from './source.ts'
import { graphSettings } from './trainable.ts'

/** The name of the weights file in a job. */
const WEIGHTS = 'weights.caffemodel'

/** A Caffe net, or a Caffe solver with its nets. */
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
    const content = await readBytes(options.weights, MAX_WEIGHTS_BYTES, options.signal)
    readWeights(content, options.weights)
    return [...files, { name: WEIGHTS, content }]
  },
  async settings(path) {
    const files = await readCaffe(path)
    const weights = await weightsOf(files, path)
    return { ...jobOf(files), ...(weights === undefined ? {} : { weights }) }
  },
  data: async path => await netDataset(await readCaffe(path), path),
  async notes(path, data) {
    const files = await readCaffe(path)
    const { solver, net } = files
    const { source } = caffeData(net, 'TRAIN', solver?.trainState)
    // If the net's own source is unusable, it cannot be the data in use, and the note below covers that case.
    const own = data === undefined ? undefined : await netDataset(files, path).catch(() => undefined)
    const kept = source === undefined || (own !== undefined && own === data)
    const replaced = kept ? [] : [`source '${source}': the data of --data takes its place`]
    if (!kept && /^images:(?!.*[?&]bgr=1)/.test(data ?? ''))
      replaced.push('channel order: --data images: is RGB, but Caffe weights and means expect BGR; add ?bgr=1')
    for (const file of meanFiles(files)) {
      if ((await find(file, path)) === undefined)
        replaced.push(`mean_file '${file}' was not found; the mean of the training data is used instead`)
    }
    return [...replaced, ...(solver?.notes ?? [])]
  },
  async open(path, context, options) {
    const files = await readCaffe(path, { ...options, carried: true })
    const isOwn = context.spec.weights !== undefined && !isSafetensors(context.spec.weights)
    const weights = !isOwn ? undefined : await readBytes(join(dirname(path), WEIGHTS), MAX_WEIGHTS_BYTES, options.signal)
    return await openCaffe(files, context, { weights, means: await storedMeans(files, path, options.signal) }, options)
  }
}

/** Finds the weights file that a solver refers to. */
async function weightsOf({ solver }: CaffeFiles, path: string): Promise<string | undefined> {
  const [file, ...more] = solver?.weights ?? []
  if (file === undefined) return undefined
  if (more.length > 0) throw new InvalidParametersError(`${path}: 'weights' lists ${more.length + 1} files, but only one is supported`)
  const found = await find(file, path)
  if (found === undefined)
    throw new NotFoundError(`${path}: the weights file '${file}' was not found; put it in the same folder or give its path`)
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
  const input = { shape: data.shape, scaling: data.scaling, mean: (file: string) => means.get(file) ?? mean }
  const model = caffeModel(net, input, { train: solver?.trainState, test: solver?.testState, testNet })
  checkOptions(model, spec)
  checkClasses(model, net, data.classes)
  if (weights !== undefined) loadWeights(model.train, [model.train.graph, model.graph], readWeights(weights, WEIGHTS), spec.weights!)
  const loaded = context.weights && loadNamedWeights(model.train.graph, context.weights)
  if (loaded !== undefined) {
    model.train.graph = loaded.graph
    model.graph = loadNamedWeights(model.graph, context.weights!).graph
  }
  const opened = trainable(model, context)
  return {
    ...opened,
    ...(loaded && { summary: loaded.summary, notes: loaded.notes }),
    sources: inputsOf(data),
    encodeLabels: labelsFor(opened.training.inputs.labels, data),
    snapshot: state => snapshot(model, files, state),
    restore: (path, options) => restore(model, path, options)
  }
}

function trainable(model: CaffeModel, context: ModelContext) {
  const { loss, freeze = [] } = context.spec
  const frozen = freeze.length === 0 ? {} : { freeze }
  const graph = freeze.length === 0 ? model.graph : freezeParameters(model.graph, freeze)
  const named = loss === undefined ? undefined : parseLoss(loss)
  const options = named === undefined ? model.training : { loss: named, evaluation: { graph: model.test.graph, loss: named } }
  return { graph, training: trainingGraph(model.train.graph, { ...options, ...frozen, ...graphSettings(context) }) }
}

/** Rejects the job's options that a Caffe net expresses in its own way. */
function checkOptions({ train, test }: CaffeModel, spec: ModelContext['spec']): void {
  if (spec.loss !== undefined) checkLabelOptions(spec, spec.loss)
  else checkLabelOptions({ ...spec, ignoreLabel: undefined }, "the net's own")
  if (spec.loss !== undefined || spec.ignoreLabel === undefined) return
  for (const layer of [...train.layers, ...test.layers]) {
    const type = layer.string('type')
    if (!/Loss$|^Accuracy$/.test(type) || layer.message(type === 'Accuracy' ? 'accuracy_param' : 'loss_param').has('ignore_label')) continue
    throw new InvalidParametersError(
      `layer '${layer.string('name')}' would count the samples of --ignore-label; ` +
        `give it ignore_label: ${spec.ignoreLabel}, or pass --loss softmax-ce`
    )
  }
}

/** Checks that a classifier has at least one output per class of the dataset. */
function checkClasses({ train }: CaffeModel, net: CaffeNet, classes: number): void {
  const heads = new Set(train.heads.map(h => h.value))
  for (const layer of train.layers) {
    if (layer.string('type') !== 'SoftmaxWithLoss') continue
    for (const scores of heads) {
      const [, outputs] = train.graph.types.get(scores)!.shape
      if (typeof outputs === 'number' && outputs < classes && layer.strings('bottom')[0] === scores) {
        throw new InvalidParametersError(
          `${net.source.file}: '${scores}' predicts ${outputs} classes, but the data has ${classes}; give its layer one output per class`
        )
      }
    }
  }
}
