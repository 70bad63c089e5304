import { InvalidParametersError } from '../../common/index.ts'
import type { Dim, Graph } from '../graph/types.ts'
import { Compiler } from './build.ts'
import { withDefaults } from './defaults.ts'
import type { Description } from './document.ts'
import type { Activation } from './fields.ts'
import type { Layer, LayerOf, LayerType, Model } from './schema.ts'
import type { Training } from './training.ts'

/** The options of a layer of type `T`, other than its type and name. */
export type OptionsOf<T extends LayerType> = Omit<LayerOf<T>, 'type' | 'name'>

export type ConvolutionOptions = OptionsOf<'convolution'>
export type InnerProductOptions = OptionsOf<'innerProduct'>
export type PoolOptions = OptionsOf<'maxPool'>

type Updater = NonNullable<Training['updater']>
type Schedule = NonNullable<Training['schedule']>

/** The options of an updater (optimizer) other than its type, and of a schedule other than its policy. */
export type UpdaterOptions<T extends Updater['type']> = Omit<Extract<Updater, { type: T }>, 'type'>
export type ScheduleOptions<P extends Schedule['policy']> = Omit<Extract<Schedule, { policy: P }>, 'policy'>

export interface LayersOptions {
  /**
   * The size of layers with `outputs: 'classes'` in the graph. The description keeps the placeholder. Without it, such layers are rejected.
   */
  classes?: number
}

/**
 * Builds a model one layer at a time, with the same layers and options as a YAML or JSON description. Each layer reads the output of the
 * previous one, unless it has `inputs` or follows a call to `from`. Training settings can be added at any point in the chain.
 *
 * @example
 * const graph = layers('net', [1, 28, 28]).convolution('conv1', { outputs: 8, kernel: 5 }).maxPool('pool1', { kernel: 2 })
 *   .innerProduct('ip1', { outputs: 10 }).build('logits')
 */
export class LayerBuilder {
  readonly #compiler: Compiler
  readonly #name: string
  readonly #input: number[]
  readonly #layers: Layer[] = []
  #defaults: Model['defaults']
  #seed: number | undefined
  #training: Training | undefined
  #current: string

  /** @param shape - the shape of one sample */
  constructor(name: string, shape: number[], options: LayersOptions = {}) {
    this.#compiler = new Compiler(name, shape, options)
    this.#name = name
    this.#input = shape
    this.#current = this.#compiler.last
  }

  /** The output shape of the last layer, starting with the batch dimension. */
  get shape(): Dim[] {
    return this.#compiler.shape(this.#current)
  }

  /** The name of the last layer. */
  get last(): string {
    return this.#current
  }

  /** Makes the next layer read the output of `layer`. */
  from(layer: string): this {
    this.#compiler.value(layer)
    this.#current = layer
    return this
  }

  /** Adds a layer of any type. */
  layer<T extends LayerType>(type: T, name: string, options: OptionsOf<T>): this {
    const inputs = options.inputs ?? (this.#current === this.#compiler.last ? undefined : this.#current)
    const layer = { type, name, ...(inputs === undefined ? {} : { inputs }), ...options } as unknown as Layer
    this.#current = this.#compiler.layer(withDefaults(layer, this.#defaults ?? {}))
    this.#layers.push(layer)
    return this
  }

  convolution(name: string, options: ConvolutionOptions): this {
    return this.layer('convolution', name, options)
  }

  maxPool(name: string, options: PoolOptions): this {
    return this.layer('maxPool', name, options)
  }

  averagePool(name: string, options: PoolOptions): this {
    return this.layer('averagePool', name, options)
  }

  globalAveragePool(name: string): this {
    return this.layer('globalAveragePool', name, {})
  }

  innerProduct(name: string, options: InnerProductOptions): this {
    return this.layer('innerProduct', name, options)
  }

  batchNorm(name: string, options: OptionsOf<'batchNorm'> = {}): this {
    return this.layer('batchNorm', name, options)
  }

  layerNorm(name: string, options: OptionsOf<'layerNorm'> = {}): this {
    return this.layer('layerNorm', name, options)
  }

  lrn(name: string, options: OptionsOf<'lrn'> = {}): this {
    return this.layer('lrn', name, options)
  }

  dropout(name: string, options: OptionsOf<'dropout'> = {}): this {
    return this.layer('dropout', name, options)
  }

  add(name: string, options: OptionsOf<'add'>): this {
    return this.layer('add', name, options)
  }

  concat(name: string, options: OptionsOf<'concat'>): this {
    return this.layer('concat', name, options)
  }

  activation(name: string, kind: Activation): this {
    return this.layer(kind, name, {})
  }

  relu(name: string): this {
    return this.activation(name, 'relu')
  }

  /**
   * Sets the default options for all layers.
   *
   * @throws InvalidParametersError if a layer has already been added
   */
  defaults(defaults: NonNullable<Model['defaults']>): this {
    if (this.#layers.length > 0)
      throw new InvalidParametersError(`model '${this.#name}' already has layers; set its defaults before adding any`)
    this.#defaults = { ...this.#defaults, ...defaults }
    return this
  }

  /** Sets the seed for all randomness: initial weights, sample order and dropout. */
  seed(seed: number): this {
    this.#seed = seed
    return this
  }

  /** Sets training options. A later value replaces an earlier one. */
  training(training: Training): this {
    this.#training = { ...this.#training, ...training }
    return this
  }

  updater<T extends Updater['type']>(type: T, options?: UpdaterOptions<T>): this {
    return this.training({ updater: { type, ...options } as unknown as Updater })
  }

  /** Sets the updater for the parameters that match a glob pattern (`*`, `?`). The first matching pattern applies. */
  updaterOf<T extends Updater['type']>(parameters: string, type: T, options?: UpdaterOptions<T>): this {
    const updater = { type, ...options } as unknown as Updater
    return this.training({ updaters: [...(this.#training?.updaters ?? []), { parameters, updater }] })
  }

  schedule<P extends Schedule['policy']>(policy: P, options: ScheduleOptions<P>): this {
    return this.training({ schedule: { policy, ...options } as unknown as Schedule })
  }

  /** Sets λ for the L1 penalty λ|w|₁. */
  l1(lambda: number): this {
    return this.training({ l1: lambda })
  }

  /** Sets λ for the L2 penalty ½λ‖w‖². */
  l2(lambda: number): this {
    return this.training({ l2: lambda })
  }

  /** Returns the description of the layers added so far. @see Model */
  describe(outputs?: Model['outputs']): Model {
    if (this.#layers.length === 0) throw new InvalidParametersError(`model '${this.#name}' has no layers`)
    const head = { name: this.#name, input: this.#input, ...(this.#defaults === undefined ? {} : { defaults: this.#defaults }) }
    return structuredClone({ ...head, layers: this.#layers, outputs: outputs ?? [this.#current] })
  }

  /** Returns the model together with its training settings, as a YAML or JSON file would contain them. */
  description(outputs?: Model['outputs']): Description {
    return {
      model: this.describe(outputs),
      ...(this.#seed === undefined ? {} : { seed: this.#seed }),
      ...(this.#training === undefined ? {} : { training: structuredClone(this.#training) })
    }
  }

  /**
   * Builds the graph.
   *
   * @param output - the name for the last layer's result, or a list of outputs as in a description
   */
  build(output: string | NonNullable<Model['outputs']>): Graph {
    if (this.#layers.length === 0) throw new InvalidParametersError(`model '${this.#name}' has no layers`)
    return this.#compiler.finish(typeof output === 'string' ? [{ layer: this.#current, name: output }] : output)
  }
}

/** Starts building a model. @see LayerBuilder */
export function layers(name: string, shape: number[], options: LayersOptions = {}): LayerBuilder {
  return new LayerBuilder(name, shape, options)
}
