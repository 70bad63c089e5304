import { basename } from 'node:path'
import { loadOnnx, mergedParameters, openOnnx, packOnnx } from '../../../models/index.ts'
import type { ModelSource } from './source.ts'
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
    const labelled = context.spec.loss?.startsWith('output:') === true
    const graph = await openOnnx(path, { ...options, sample: context.data.shape, labelled })
    return trainable(graph, context, basename(path))
  }
}
