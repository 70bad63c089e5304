import { existsSync } from 'node:fs'
import { basename, dirname, join } from 'node:path'
import { GradmeshError, InvalidParametersError } from '../../common/index.ts'
import type { TensorSpec } from '../../datasets/index.ts'
import { bundleOnnx, onnxSize, type ReadModel, readOnnxFile, tableWarnings, trainingSummary, trainingWarnings } from '../../models/index.ts'
import { inputsOf, isJoinedRow, limitOf } from './inputs.ts'
import {
  EXPORT_ADVICE,
  FIXED_BATCH_MARKER,
  fixedBatchOf,
  needsFixedBatch,
  verifyIndependentSamples,
  verifyOpenedBatch
} from './onnx-batch.ts'
import { needsNewerReader, READER_MARKER } from './onnx-reader.ts'
import type { CollectOptions, ModelContext, ModelFile, ModelSource, OpenedModel } from './source.ts'
import { trainable } from './trainable.ts'

/** A larger model is checked only when its job is submitted, in a process that gives the memory back. */
const MAX_EARLY_CHECK_BYTES = 2 ** 26

/** An ONNX file. A job stores it as one file with its external data, or as two if it is too large for that. */
export const onnxSource: ModelSource = {
  ending: '.onnx',
  async collect(path, name, options) {
    const { signal, checkOnly } = options
    if (checkOnly && (await onnxSize(path, MAX_EARLY_CHECK_BYTES, { signal })) > MAX_EARLY_CHECK_BYTES) return []
    const markers = await markersOf(path, options)
    const location = `${name}.data`
    const { model, data } = await bundleOnnx(path, { location, signal })
    return [{ name, content: model }, ...(data === undefined ? [] : [{ name: location, content: data }]), ...markers]
  },
  async open(path, context, { signal, verify }) {
    const { spec, data } = context
    const name = basename(path)
    const inputs = inputsOf(data)
    const marked = existsSync(join(dirname(path), READER_MARKER.name))
    const keepBatch = existsSync(join(dirname(path), FIXED_BATCH_MARKER.name))
    const openWith = async (shapeOf: (input: TensorSpec) => number[]): Promise<OpenedModel> => {
      const shapes = isJoinedRow(data) ? {} : { inputs: new Map(inputs.map(input => [input.name, shapeOf(input)])) }
      const options = { signal, keepBatch, sample: shapeOf(inputs[0]!), ...shapes, labelled: spec.loss?.startsWith('output:') === true }
      let read = await readOnnxFile(path, options)
      if (read.differs && !marked) read = await readOnnxFile(path, { ...options, verbatim: true })
      if (verify && fixedBatchOf(read.graph) !== undefined) await verifyIndependentSamples(read.graph, name)
      const opened = trainableFile(read, context, name)
      if (verify && read.fixed !== undefined) await verifyOpenedBatch(read.graph, read.fixed, name)
      return described(opened, read, context, name)
    }
    try {
      return await openWith(input => input.shape)
    } catch (error) {
      if (!(error instanceof GradmeshError) || !inputs.some(input => input.shape.includes(-1))) throw error
      // Some operators can be differentiated only with fixed sizes. If the cause is another one, this attempt throws it again.
      const opened = await openWith(input => limitOf(input, data))
      const note = `every batch is padded to [${data.shape.join(', ')}], because ${name} cannot be trained with varying sizes`
      return { ...opened, notes: [`${note}: ${error.message}`, ...(opened.notes ?? [])] }
    }
  }
}

/** Returns the marker files that tell a job's trainers how to read the model. */
async function markersOf(path: string, options: CollectOptions): Promise<ModelFile[]> {
  const read = await readOnnxFile(path, { signal: options.signal })
  const fixedBatch = !options.checkOnly && (await needsFixedBatch(path, read, options.signal))
  return [...((await needsNewerReader(path, read, options)) ? [READER_MARKER] : []), ...(fixedBatch ? [FIXED_BATCH_MARKER] : [])]
}

function trainableFile({ graph, obstacle }: ReadModel, context: ModelContext, name: string): OpenedModel {
  try {
    return trainable(graph, context, name)
  } catch (error) {
    if (obstacle === undefined || !(error instanceof InvalidParametersError)) throw error
    throw new InvalidParametersError(`${error.message} (${obstacle})`, { cause: error })
  }
}

/** Adds what the user should know about the file to the model's summary and notes. */
function described(opened: OpenedModel, read: ReadModel, { spec }: ModelContext, name: string): OpenedModel {
  const { graph, sources } = opened
  const exported = read.fixed?.types.get(graph.inputs[0]!)?.shape[0]
  const result = spec.loss?.startsWith('output:') ? spec.loss.slice('output:'.length) : graph.outputs[0]!
  const warnings = [...read.notes, ...trainingWarnings(graph, result, read.likelyBuffers)]
  for (const [i, { name: input }] of opened.training.inputs.named.entries())
    warnings.push(...tableWarnings(graph, input, sources[i]!.vocabulary))
  const fixedBatch = fixedBatchOf(graph)
  if (fixedBatch !== undefined)
    warnings.push(`it works only for a batch of ${fixedBatch}, so it runs in micro-batches of that size; to train faster, ${EXPORT_ADVICE}`)
  const notes = [...(opened.notes ?? []), ...warnings.map(warning => `${name}: ${warning}`)]
  const summary = [
    ...(exported === undefined ? [] : [`${name} was exported for a batch of ${exported}, and now takes any batch size`]),
    ...(opened.summary ?? []),
    `${name} ${trainingSummary(graph, read.buffers)}`
  ]
  return { ...opened, summary, fixedBatch, ...(notes.length > 0 && { notes }) }
}
