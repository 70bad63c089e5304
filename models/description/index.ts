/** Models described layer by layer in TypeScript, YAML or JSON. All three use the same schema. */
export { buildDescription, type ModelInput } from './build.ts'
export type {
  ConvolutionOptions,
  InnerProductOptions,
  LayersOptions,
  OptionsOf,
  PoolOptions,
  ScheduleOptions,
  UpdaterOptions
} from './builder.ts'
export { LayerBuilder, layers } from './builder.ts'
export { inputName, inputShape, resolvedLayers, settled } from './defaults.ts'
export type { Description } from './document.ts'
export type { Activation, ParameterOptions } from './fields.ts'
export { openDescription } from './file.ts'
export { describeGraph, describeWithValues } from './from-graph.ts'
export { printJson, printYaml } from './print.ts'
export { type Layer, type LayerOf, type LayerType, layerTypes, type Model } from './schema.ts'
export { type ParsedDescription, parseDescription } from './text.ts'
export type { Training } from './training.ts'
