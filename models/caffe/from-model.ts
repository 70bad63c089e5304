import { InvalidParametersError } from '../../common/index.ts'
import {
  type Activation,
  inputName,
  inputShape,
  type Layer,
  type LayerOf,
  type Model,
  type ParameterOptions,
  resolvedLayers
} from '../description/index.ts'
import { Message, message, type Scalar } from './message.ts'
import { type MessageType, messageType } from './schema.ts'

/** The batch size in the generated data layer. It is a placeholder that the user of the net can override. */
const BATCH = 64

type Named = Layer & { name: string; inputs: string[] }
type Fields = Record<string, Scalar | Scalar[] | Message | Message[] | undefined>

function fill(into: Message, fields: Fields): Message {
  for (const [name, value] of Object.entries(fields)) if (value !== undefined) into.set(name, value as Scalar)
  return into
}

function layer(type: string, name: string, bottom: string[], top: string, fields: Fields = {}): Message {
  return fill(message('LayerParameter'), { name, type, bottom, top, ...fields })
}

/** Creates a layer field that contains a message with the given fields. */
function settings(field: string, fields: Fields): Fields {
  const { type } = messageType('LayerParameter').fields.get(field)!
  return { [field]: fill(new Message(type as MessageType), fields) }
}

function refuse({ name, type }: Named, why: string): never {
  throw new InvalidParametersError(`layer '${name}' (${type}) cannot be written as a Caffe layer: ${why}`)
}

function filler(of: ParameterOptions['filler']): Message | undefined {
  if (of === undefined) return undefined
  const { type, ...rest } = of
  const { norm, ...numbers } = rest as { norm?: string } & Record<string, number>
  return fill(message('FillerParameter'), { type, ...numbers, variance_norm: norm?.toUpperCase() })
}

/** Creates a layer's `param` blocks, or none if all multipliers are 1. */
function multipliers(of: { lrMult?: number; decayMult?: number }, parameters: (ParameterOptions | undefined)[]): Fields {
  const all = parameters.map(p => [(of.lrMult ?? 1) * (p?.lrMult ?? 1), (of.decayMult ?? 1) * (p?.decayMult ?? 1)])
  if (all.every(([lr, decay]) => lr === 1 && decay === 1)) return {}
  return { param: all.map(([lr, decay]) => fill(message('ParamSpec'), { lr_mult: lr, decay_mult: decay })) }
}

const XAVIER = { type: 'xavier' } as const

/** Writes a setting as one number for both axes, or as a separate height and width. */
function sides(l: Named, given: number | number[] | undefined, name: string, [h, w]: [string, string]): Fields {
  if (given === undefined) return {}
  if (typeof given === 'number') return { [name]: given }
  if (given.length !== 2) return refuse(l, `its ${name} has ${given.length} axes`)
  return given[0] === given[1] ? { [name]: given[0] } : { [h]: given[0], [w]: given[1] }
}

type Sliding = Omit<LayerOf<'convolution'>, 'type'> & { outputPad?: number | number[] } & Named

function convolution(l: Sliding): Fields {
  let { pad } = l
  if (l.outputPad !== undefined) refuse(l, 'it has outputPad')
  if (pad === 'same') {
    const even = typeof l.kernel === 'number' && typeof (l.dilation ?? 1) === 'number' && (l.stride ?? 1) === 1 && l.kernel % 2 === 1
    if (!even) refuse(l, "its pad 'same' may not be symmetric; specify the padding as a number")
    pad = (((l.kernel as number) - 1) / 2) * ((l.dilation as number | undefined) ?? 1)
  }
  const dilation = typeof l.dilation === 'object' ? l.dilation : l.dilation === undefined ? undefined : [l.dilation]
  const bias = l.bias === false ? undefined : l.bias
  const kernel = sides(l, l.kernel, 'kernel_size', ['kernel_h', 'kernel_w'])
  const rest = { ...sides(l, l.stride, 'stride', ['stride_h', 'stride_w']), ...sides(l, pad, 'pad', ['pad_h', 'pad_w']) }
  return {
    ...multipliers(l, l.bias === false ? [l.weight] : [l.weight, bias]),
    ...settings('convolution_param', {
      num_output: l.outputs as number,
      bias_term: l.bias === false ? false : undefined,
      ...kernel,
      ...rest,
      dilation,
      group: l.group,
      weight_filler: filler(l.weight?.filler ?? XAVIER),
      bias_filler: filler(bias?.filler)
    })
  }
}

function innerProduct(l: LayerOf<'innerProduct'> & Named): Fields {
  const bias = l.bias === false ? undefined : l.bias
  return {
    ...multipliers(l, l.bias === false ? [l.weight] : [l.weight, bias]),
    ...settings('inner_product_param', {
      num_output: l.outputs as number,
      bias_term: l.bias === false ? false : undefined,
      axis: l.axis,
      weight_filler: filler(l.weight?.filler ?? XAVIER),
      bias_filler: filler(bias?.filler)
    })
  }
}

function pool(l: LayerOf<'maxPool' | 'averagePool'> & Named): Fields {
  return settings('pooling_param', {
    pool: l.type === 'maxPool' ? 'MAX' : 'AVE',
    ...sides(l, l.kernel, 'kernel_size', ['kernel_h', 'kernel_w']),
    ...sides(l, l.stride ?? l.kernel, 'stride', ['stride_h', 'stride_w']),
    ...sides(l, l.pad, 'pad', ['pad_h', 'pad_w']),
    round_mode: l.ceil === false ? 'FLOOR' : undefined
  })
}

const activations: Partial<Record<Activation, [type: string, fields: Fields]>> = {
  relu: ['ReLU', {}],
  leakyRelu: ['ReLU', settings('relu_param', { negative_slope: 0.01 })],
  relu6: ['Clip', settings('clip_param', { min: 0, max: 6 })],
  elu: ['ELU', {}],
  sigmoid: ['Sigmoid', {}],
  tanh: ['TanH', {}],
  softplus: ['BNLL', {}],
  swish: ['Swish', {}],
  softmax: ['Softmax', {}],
  identity: ['Power', {}]
}

/** Returns the Caffe layers that correspond to one described layer. */
function caffeLayersOf(l: Named): Message[] {
  const one = (type: string, fields: Fields = {}) => [layer(type, l.name, l.inputs, l.name, fields)]
  const eltwise = (operation: string) => one('Eltwise', settings('eltwise_param', { operation }))
  switch (l.type) {
    case 'convolution':
      return one('Convolution', convolution(l as never))
    case 'deconvolution':
      return one('Deconvolution', convolution(l as never))
    case 'innerProduct':
      return one('InnerProduct', innerProduct(l))
    case 'embedding': {
      if (l.vocabulary === 'classes') refuse(l, 'its vocabulary is the number of classes, which is unknown; specify it')
      const weights = { bias_term: false, weight_filler: filler(l.weight?.filler ?? { type: 'gaussian', std: 0.02 }) }
      const table = { num_output: l.size, input_dim: l.vocabulary as number, ...weights }
      return one('Embed', { ...multipliers(l, [l.weight]), ...settings('embed_param', table) })
    }
    case 'maxPool':
    case 'averagePool':
      return one('Pooling', pool(l))
    case 'globalAveragePool':
    case 'globalMaxPool':
      return one('Pooling', settings('pooling_param', { pool: l.type === 'globalMaxPool' ? 'MAX' : 'AVE', global_pooling: true }))
    case 'batchNorm': {
      const statistics = settings('batch_norm_param', { moving_average_fraction: l.momentum ?? 0.9, eps: l.epsilon })
      const fillers = { filler: filler(l.weight?.filler), bias_term: true, bias_filler: filler(l.bias?.filler) }
      return [
        layer('BatchNorm', `${l.name}.statistics`, l.inputs, l.name, statistics),
        layer('Scale', l.name, [l.name], l.name, { ...multipliers(l, [l.weight, l.bias]), ...settings('scale_param', fillers) })
      ]
    }
    case 'lrn': {
      const { size = 5, alpha = 1, beta = 0.75, k } = l
      const region = l.region === 'within' ? 'WITHIN_CHANNEL' : undefined
      return one('LRN', settings('lrn_param', { local_size: size, alpha, beta, k, norm_region: region }))
    }
    case 'dropout':
      return one('Dropout', settings('dropout_param', { dropout_ratio: l.ratio ?? 0.5 }))
    case 'prelu':
      return one('PReLU', { ...multipliers(l, [l.weight]), ...settings('prelu_param', { filler: filler(l.weight?.filler) }) })
    case 'leakyRelu':
      return one('ReLU', settings('relu_param', { negative_slope: l.alpha ?? 0.01 }))
    case 'elu':
      return one('ELU', settings('elu_param', { alpha: l.alpha }))
    case 'softmax':
      return one('Softmax', settings('softmax_param', { axis: l.axis }))
    case 'add':
      return eltwise('SUM')
    case 'multiply':
      return eltwise('PROD')
    case 'maximum':
      return eltwise('MAX')
    case 'concat':
      return one('Concat', settings('concat_param', { axis: l.axis }))
    case 'flatten':
      return one('Flatten')
    case 'reshape':
      return one('Reshape', settings('reshape_param', { shape: fill(message('BlobShape'), { dim: [0, ...l.shape] }) }))
    case 'affine':
      if (typeof l.scale === 'object' || typeof l.shift === 'object')
        refuse(l, 'it has one value per channel, which Caffe supports only for the input data')
      return one('Power', settings('power_param', { scale: l.scale as number | undefined, shift: l.shift as number | undefined }))
    default: {
      const known = activations[l.type as Activation]
      return known === undefined ? refuse(l, 'Caffe has no such layer') : one(...known)
    }
  }
}

/**
 * Converts affine layers at the very start of a model into Caffe's data transformation, (x − mean)·scale, if they have a per-channel shift.
 *
 * @returns the transformation's settings and the layers that it replaces, which are both empty if no shift is per channel
 */
function transformation(input: string, named: readonly Named[]): { fields: Fields; layers: readonly Named[] } {
  let [scale, shifts] = [1, [0]]
  let end = input
  const layers: Named[] = []
  for (const l of named) {
    const alone = l.inputs.join() === end && named.filter(other => other.inputs.includes(end)).length === 1
    if (l.type !== 'affine' || typeof l.scale === 'object' || l.scale === 0 || !alone) break
    const { scale: factor = 1, shift = 0 } = l
    const more = typeof shift === 'object' ? shift : [shift]
    scale *= factor
    shifts = Array.from(
      { length: Math.max(shifts.length, more.length) },
      (_, i) => (shifts[i] ?? shifts[0]) * factor + (more[i] ?? more[0])
    )
    end = l.name
    layers.push(l)
  }
  if (shifts.length === 1) return { fields: {}, layers: [] }
  const mean = shifts.map(shift => Math.fround(0 - shift / scale))
  return { fields: settings('transform_param', { scale: scale === 1 ? undefined : scale, mean_value: mean }), layers }
}

/**
 * Converts a description into a Caffe net, with a layer for the data and labels, a softmax loss for each output and an accuracy layer for
 * the first output.
 *
 * @throws InvalidParametersError with the name of a layer that Caffe cannot express
 */
export function toCaffeNet(model: Model): Message {
  const shape = inputShape(model)
  if (shape === undefined) throw new InvalidParametersError('a net needs the shape of its samples; give the description an input')
  const input = inputName(model)
  const named = resolvedLayers(model)
  const { fields: transform, layers: transforms } = shape.length === 3 ? transformation(input, named) : { fields: {}, layers: [] }
  const tops = [transforms.at(-1)?.name ?? input, 'label']
  const data =
    shape.length === 3
      ? settings('memory_data_param', { batch_size: BATCH, channels: shape[0], height: shape[1], width: shape[2] })
      : settings('input_param', { shape: [[BATCH, ...shape], [BATCH]].map(dim => fill(message('BlobShape'), { dim })) })
  const type = shape.length === 3 ? 'MemoryData' : 'Input'
  const layers = [fill(message('LayerParameter'), { name: input, type, top: tops, ...transform, ...data })]
  for (const l of named) {
    if (transforms.includes(l)) continue
    if ((l as { outputs?: unknown }).outputs === 'classes')
      refuse(l, 'it has one output per class, but the number of classes is unknown; specify it')
    if (l.name === 'label') refuse(l, "the name 'label' is reserved for the net's labels; rename the layer")
    layers.push(...caffeLayersOf(l))
    const { activation } = l as { activation?: Activation }
    if (activation === undefined || activation === 'identity') continue
    const known = activations[activation]
    if (known === undefined) refuse(l, `Caffe has no activation '${activation}'`)
    layers.push(layer(known![0], `${l.name}.${activation}`, [l.name], l.name, known![1]))
  }
  const outputs = (model.outputs ?? [named.at(-1)!.name]).map(o => (typeof o === 'string' ? { layer: o } : o))
  outputs.forEach(({ layer: from, lossWeight }, i) => {
    const suffix = i === 0 ? '' : `.${from}`
    const weight = i === 0 || lossWeight === undefined ? {} : { loss_weight: [lossWeight] }
    layers.push(layer('SoftmaxWithLoss', `loss${suffix}`, [from, 'label'], `loss${suffix}`, weight))
  })
  const test = { include: [fill(message('NetStateRule'), { phase: 'TEST' })] }
  layers.push(layer('Accuracy', 'accuracy', [outputs[0].layer, 'label'], 'accuracy', test))
  return fill(message('NetParameter'), { name: model.name, layer: layers })
}
