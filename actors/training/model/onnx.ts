import { basename } from 'node:path'
import { GradmeshError } from '../../../common/index.ts'
import type { TensorSpec } from '../../../datasets/index.ts'
import { loadOnnx, mergedParameters, openOnnx, packOnnx } from '../../../models/index.ts'
import { inputsOf, isJoinedRow, limitOf } from './inputs.ts'
import type { ModelSource, OpenedModel } from './source.ts'
import { trainable } from './trainable.ts'

/** An ONNX file. Its external data is inlined when it is stored with a job. */
export const onnxSource: ModelSource = {
  ending: '.onnx',
  async collect(path, name, options) {
    const content = await packOnnx(path, options)
    loadOnnx(content, { name: path })
    return [{ name, content }]
  },
  async notes(path, options) {
    const [first, ...more] = await mergedParameters(path, options)
    if (first === undefined) return []
    const which = more.length === 0 ? `parameter '${first}'` : `parameters '${first}' and ${more.length} more`
    return [
      `${basename(path)} lacks ${which} of its PyTorch module; parameters that are not tied or unused were merged into others; torch.onnx.export(…, optimize=False) keeps them separate`
    ]
  },
  async open(path, context, options) {
    const { spec, data } = context
    const name = basename(path)
    const inputs = inputsOf(data)
    const openWith = async (shapeOf: (input: TensorSpec) => number[]): Promise<OpenedModel> => {
      const shapes = isJoinedRow(data) ? {} : { inputs: new Map(inputs.map(input => [input.name, shapeOf(input)])) }
      const labelled = spec.loss?.startsWith('output:') === true
      return trainable(await openOnnx(path, { ...options, sample: shapeOf(inputs[0]!), ...shapes, labelled }), context, name)
    }
    try {
      return await openWith(input => input.shape)
    } catch (error) {
      if (!(error instanceof GradmeshError) || !inputs.some(input => input.shape.includes(-1))) throw error
      // Some operators can be differentiated only with fixed sizes. If the cause is another one, this attempt throws it again.
      const opened = await openWith(input => limitOf(input, data))
      const note = `every batch is padded to [${data.shape.join(', ')}], because ${name} cannot be trained with varying sizes`
      return { ...opened, notes: [`${note}: ${error.message}`] }
    }
  }
}
