// Generates docs/reference/operators.md, which says for every standard ONNX operator whether a gradient can pass through it.
import { wrap } from '../common/text/index.ts'
import { differentiable } from '../models/gradients/index.ts'
import { expanded } from '../models/onnx/new-opsets.ts'

const COLUMNS = 140
const names = (list: string): string[] => list.split(' ')

/** Operators that the loader or the training graph replaces with others, besides those that are newer than operator set 22. */
const rewritten = [
  ...names('Dropout GRU LSTM RNN NegativeLogLikelihoodLoss SoftmaxCrossEntropyLoss Scatter Upsample If Loop Scan'),
  ...names('ConcatFromSequence SequenceAt SequenceConstruct SequenceEmpty SequenceErase SequenceInsert SplitToSequence')
]

/** Operators whose rule gives no gradient, because they are step functions or read only their input's shape. */
const flat = names('Bernoulli Ceil EyeLike Floor Hardmax RandomNormalLike RandomUniformLike Round Sign')

/** Operators that have no floating-point input, or no floating-point result. */
export const discrete = [
  ...names('And ArgMax ArgMin BitShift BitwiseAnd BitwiseNot BitwiseOr BitwiseXor BlackmanWindow Constant ConstantOfShape Equal Greater'),
  ...names('GreaterOrEqual HammingWindow HannWindow IsInf IsNaN Less LessOrEqual Multinomial NonMaxSuppression NonZero Not Or'),
  ...names('RandomNormal RandomUniform Shape Size Xor')
]

const refusals: [operators: string, why: string][] = [
  [
    'ConvInteger DequantizeLinear DynamicQuantizeLinear MatMulInteger QLinearConv QLinearMatMul QuantizeLinear',
    'Rounding to integers would stop the gradient. Train the model before it is quantized.'
  ],
  ['ImageDecoder RegexFullMatch StringConcat StringNormalizer StringSplit TfIdfVectorizer', 'They read text or bytes, not numbers.'],
  ['MelWeightMatrix Range Unique', 'ONNX defines no gradient for them.'],
  ['Optional OptionalGetElement OptionalHasElement SequenceMap', 'Optional values and functions over sequences are not supported.'],
  ['BitCast', 'It reinterprets bits. It is refused anywhere in a model.'],
  ['TensorScatter', 'It updates a key-value cache for inference. It is refused anywhere in a model; export without the cache.']
]

/** The forms of differentiable operators that are refused, or that differ from what a reader might expect. */
const limits: [operators: string, limit: string][] = [
  ['AveragePool DeformConv GridSample LpPool MaxRoiPool RoiAlign', 'The image size must be fixed.'],
  ['Clip', 'The bounds cannot be trained. Use `Max` and `Min` for that.'],
  ['Det', 'A matrix with more than 8 rows must not be singular.'],
  ['GRU LSTM RNN', 'The sequence length must be fixed. Peepholes, `clip`, `layout` 1 and unusual activations are refused.'],
  ['If Loop Scan', 'See [ONNX](../train/onnx.md#operators-and-control-flow).'],
  ['MaxPool', '`storage_order` 1 is refused.'],
  ['MaxRoiPool RoiAlign', 'The regions get no gradient, as in torchvision.'],
  ['Resize', 'Cropping, extrapolation and a `keep_aspect_ratio_policy` are refused.'],
  ['ScatterElements ScatterND', 'Without a reduction, the indices must be distinct, as ONNX requires.']
]

/** Every standard operator is in exactly one of these classes. */
export const operatorClasses = {
  differentiable: [...differentiable, ...rewritten, ...expanded].filter(op => !flat.includes(op)),
  constant: [...flat, ...discrete, 'SequenceLength'],
  refused: refusals.flatMap(([operators]) => names(operators))
}

const listed = (operators: string[]): string =>
  operators
    .toSorted()
    .map(op => `\`${op}\``)
    .join(', ')
const paragraph = (text: string): string => wrap(text, COLUMNS).join('\n')
const table = (heading: string, rows: [string, string][]): string =>
  [`| Operators | ${heading} |`, '| --- | --- |', ...rows.map(([operators, text]) => `| ${listed(names(operators))} | ${text} |`)].join(
    '\n'
  )

/** Returns the text of docs/reference/operators.md. */
export function operatorReference(): string {
  const sections = [
    '<!-- This page is generated. To update it, run: npm run docs -->',
    '# ONNX operators',
    paragraph(
      'This page lists the standard operators up to operator set 26. It matters only for operators between a trained parameter and the ' +
        'loss; [ONNX](../train/onnx.md#operators-and-control-flow) describes what is allowed elsewhere in a graph.'
    ),
    '## With a gradient',
    paragraph(listed(operatorClasses.differentiable)),
    paragraph(
      'Axes, steps and block sizes must be constants. Where a function has a kink, the gradient follows PyTorch. For example, equal ' +
        'values share the gradient of a `ReduceMax`.'
    ),
    table('Limit', limits),
    '## Not differentiable',
    paragraph('These operators are allowed, and their results count as constants. A parameter that feeds only them is not trained.'),
    paragraph(listed(operatorClasses.constant)),
    '## Refused',
    paragraph('A model is rejected if a gradient would have to pass through one of these. The error names the parameters to freeze.'),
    table('Reason', refusals)
  ]
  return `${sections.join('\n\n')}\n`
}
