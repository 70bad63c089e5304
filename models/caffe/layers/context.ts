import { InvalidParametersError } from '../../../common/index.ts'
import { isStatic } from '../../graph/dims.ts'
import type { Emitter } from '../../graph/emitter.ts'
import { sizeOf } from '../../graph/tensors.ts'
import type { Attribute, Dim, Filler, Graph, Parameter } from '../../graph/types.ts'
import { fillerOf } from '../fillers.ts'
import type { Phase } from '../filter.ts'
import { Message } from '../message.ts'

/** The state that the layers of one net share during conversion. */
export interface NetContext {
  e: Emitter
  phase: Phase
  /** The names of each layer's parameters and states, in the order of Caffe's blobs. */
  blobs: Map<string, string[]>
  /** The value of each state after a training step, keyed by the state's name. */
  updates: Map<string, string>
  /** True while the forward part of the net is converted. Only layers in that part may have parameters. */
  forward: boolean
}

/** The argument of a layer rule: the layer, the values of its bottoms, and an emitter for its nodes. */
export class LayerContext {
  readonly net: NetContext
  readonly layer: Message
  /** The values of the bottom blobs. */
  readonly bottoms: string[]

  constructor(net: NetContext, layer: Message, bottoms: string[]) {
    this.net = net
    this.layer = layer
    this.bottoms = bottoms
  }

  get e(): Emitter {
    return this.net.e
  }

  get graph(): Graph {
    return this.net.e.graph
  }

  get name(): string {
    return this.layer.string('name')
  }

  get x(): string {
    return this.bottoms[0]
  }

  /** @throws InvalidParametersError with the position and name of the layer */
  refuse(why: string): never {
    const { layer } = this
    throw new InvalidParametersError(`${layer.at}: layer '${this.name}' of type ${layer.string('type')}: ${why}`)
  }

  shape(i = 0): Dim[] {
    return this.e.shape(this.bottoms[i])
  }

  /** Returns the dimensions of bottom `i` starting at axis `from`, which must all be known. */
  sizes(from = 1, i = 0): number[] {
    const sizes = this.shape(i).slice(from)
    return isStatic(sizes) ? sizes : this.refuse(`the size [${this.shape(i).join(', ')}] of its bottom '${this.bottoms[i]}' is not known`)
  }

  /** Validates `axis` for the first bottom, and converts a negative axis to a non-negative one. */
  axis(axis: number, rank = this.shape().length): number {
    const at = axis < 0 ? axis + rank : axis
    return at >= 0 && at < rank ? at : this.refuse(`axis ${axis} is out of range for a bottom of ${rank} dimensions`)
  }

  op(op: string, inputs: string[], attributes: Record<string, Attribute> = {}): string {
    return this.e.op(op, inputs, attributes)
  }

  /** Emits the operator that produces a top, and names the result after that top. */
  result(op: string, inputs: string[], attributes: Record<string, Attribute> = {}, top = 0): string {
    return this.e.op(op, inputs, attributes, this.valueName(top))
  }

  /** Returns the name for a top's value. It is the blob's name, followed by the layer's name if it is taken, as for in-place layers. */
  valueName(top = 0): string {
    const blob = this.layer.strings('top')[top] ?? this.name
    const { types } = this.graph
    if (!types.has(blob) && !reserved.has(blob)) return blob
    const longer = `${blob}/${this.name}`
    return types.has(longer) ? this.e.fresh(longer) : longer
  }

  reshape(value: string, shape: number[]): string {
    return this.op('Reshape', [value, this.e.ints(shape)])
  }

  scalar(value: number): string {
    return this.e.scalar(value)
  }

  /**
   * Returns the parameter for the layer's blob `index`, creating it on first use. A parameter with a shared name belongs to the first layer
   * that uses that name.
   *
   * @param suffix - appended to the layer's name if the parameter has no explicit name
   * @param filler - a filler message, or the default filler of a layer that specifies none
   */
  parameter(index: number, shape: number[], suffix: string, filler: Message | Filler): string {
    const { graph, layer } = this
    if (!this.net.forward) this.refuse('it depends on the labels and cannot have parameters')
    const spec = layer.messages('param')[index]
    const { name, shared } = this.#blob(index, suffix)
    const known = graph.parameters.get(name)
    if (known !== undefined && !shared) this.refuse('another layer in this phase has the same name; give each its own')
    if (known !== undefined) return this.#share(known, shape, spec)
    if (graph.types.has(name)) this.refuse(`its parameter '${name}' has the same name as a blob; give one of them another name`)
    graph.parameters.set(name, {
      name,
      shape,
      lrMult: spec?.number('lr_mult') ?? 1,
      decayMult: spec?.number('decay_mult') ?? 1,
      filler: filler instanceof Message ? fillerOf(filler) : filler
    })
    graph.types.set(name, { type: 'float32', shape })
    return name
  }

  /** Returns the name of the layer's blob `index`, and whether it is an explicit name that other layers may share. */
  #blob(index: number, suffix: string): { name: string; shared: boolean } {
    const given = this.layer.messages('param')[index]?.string('name') ?? ''
    const name = given === '' ? `${this.name}.${suffix}` : given
    const own = this.net.blobs.get(this.name) ?? []
    own[index] = name
    this.net.blobs.set(this.name, own)
    return { name, shared: given !== '' }
  }

  #refuseShape({ name, shape }: Parameter, needed: number[]): never {
    return this.refuse(`it shares '${name}' of shape [${shape.join(', ')}], but needs [${needed.join(', ')}]`)
  }

  #share(known: Parameter, shape: number[], spec: Message): string {
    const same = known.shape.join() === shape.join()
    if (!same && (spec.string('share_mode') === 'STRICT' || sizeOf(known.shape) !== sizeOf(shape))) this.#refuseShape(known, shape)
    for (const [field, key] of [
      ['lr_mult', 'lrMult'],
      ['decay_mult', 'decayMult']
    ] as const) {
      if (!spec.has(field)) continue
      // A multiplier applies to all layers that share the parameter, so explicit values must agree. A value of 1 counts as unset.
      if (known[key] !== 1 && known[key] !== spec.number(field)) this.refuse(`it shares '${known.name}' with a different ${field}`)
      known[key] = spec.number(field)
    }
    return same ? known.name : this.reshape(known.name, shape)
  }

  /**
   * Returns the state for the layer's blob `index`. It starts as zeros, is updated without a gradient, and can be shared like a parameter.
   */
  state(index: number, shape: number[], suffix: string): string {
    const { name, shared } = this.#blob(index, suffix)
    const known = shared ? this.graph.states.get(name) : undefined
    if (known !== undefined) return known.shape.join() === shape.join() ? name : this.#refuseShape(known, shape)
    if (this.graph.types.has(name)) this.refuse(`'${name}' already exists; give the layer a name of its own`)
    this.graph.states.set(name, { name, shape, lrMult: 0, decayMult: 0, filler: { type: 'constant', value: 0 } })
    this.graph.types.set(name, { type: 'float32', shape })
    return name
  }
}

/** The names that training graphs use for their own values. */
const reserved = new Set(['labels', 'samples', 'lossSum', 'denominator', 'correct'])

/** Converts a layer into nodes, and returns the value of each top. */
export type LayerRule = (c: LayerContext) => string[]
