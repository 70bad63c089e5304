import { z } from 'zod'
import { activation, count, factor, filler, name } from './fields.ts'
import { activations, arithmetic } from './layers/arithmetic.ts'
import { kernels } from './layers/kernels.ts'
import { normalization } from './layers/normalization.ts'
import { pooling } from './layers/pooling.ts'
import { sequence } from './layers/sequence.ts'

/** All layer types, keyed by their `type` in a description. */
export const kinds = { ...kernels, ...pooling, ...normalization, ...activations, ...arithmetic, ...sequence }

export type LayerType = keyof typeof kinds

/** A layer of type `T` with its options. */
export type LayerOf<T extends LayerType> = z.output<(typeof kinds)[T]['schema']>

export type Layer = { [T in LayerType]: LayerOf<T> }[LayerType]

export const layerTypes = Object.keys(kinds) as LayerType[]

const schemas = Object.values(kinds).map(k => k.schema) as unknown as [z.ZodObject<{ type: z.ZodLiteral<LayerType> }>]

export const layer = z.discriminatedUnion('type', schemas) as unknown as z.ZodType<Layer>

const output = z.strictObject({
  layer: name,
  /** The name of the graph output. @default `logits` for the first output, and the layer's name for the others */
  name: name.optional(),
  /** The weight of this output's loss in the total loss. @default 1 */
  lossWeight: factor.optional()
})

/** Default options for the layers that do not set them. */
const defaults = z.strictObject({
  activation: activation.optional(),
  /** The initializer for weights. Biases start at 0. */
  filler: filler.optional(),
  lrMult: factor.optional(),
  decayMult: factor.optional()
})

/** The schema of a model in YAML or JSON, without the training section. */
export const model = z.strictObject({
  name: name.optional(),
  /** The shape of one sample, without the batch dimension. @default the shape of the dataset */
  input: z.union([z.array(count).min(1).max(8), z.strictObject({ name: name.optional(), shape: z.array(count).min(1).max(8) })]).optional(),
  defaults: defaults.optional(),
  layers: z.array(layer).min(1).max(10_000),
  /** The layers whose results are the model's outputs. The first one is used for evaluation. @default the last layer */
  outputs: z
    .array(z.union([name, output]))
    .min(1)
    .max(64)
    .optional()
})

/** A model description, with its layers in topological order. */
export type Model = z.output<typeof model>
