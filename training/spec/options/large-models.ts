import { boolean, group, integer, listOf, string, valueType, wrongValue } from '../../../common/options/index.ts'

/** The most parts that a model can be split into. */
export const MAX_MODEL_PARTS = 64

const parts = integer(1, MAX_MODEL_PARTS)
const partsOrAuto = valueType<number | 'auto'>(
  (flag, text) => {
    if (text === 'auto') return text
    if (/^\d{1,4}$/.test(text)) return parts(flag, text)
    throw wrongValue(flag, `auto, or a whole number from 1 to ${MAX_MODEL_PARTS}`, text)
  },
  z => z.union([parts.schema(z), z.literal('auto')])
)

export const largeModelOptions = group('Large PyTorch models', {
  shard: {
    type: partsOrAuto,
    value: '<k|auto>',
    implied: 1,
    to: 'spec',
    appliesTo: ['module', 'script', 'engine'],
    help: 'split the parameters, gradients and optimizer state over k devices of one node or one trusted network, or with auto over the fewest that fit'
  },
  pipeline: {
    type: parts,
    value: '<k>',
    implied: 1,
    to: 'spec',
    appliesTo: ['module', 'script', 'engine'],
    help: 'cut the model into k stages, which may be on different nodes'
  },
  cut: {
    type: listOf(string(1, 1024), { min: 1, max: MAX_MODEL_PARTS - 1 }),
    value: '<module>',
    defaultHelp: "automatic, between the model's repeated layers",
    to: 'spec',
    storedAs: 'cuts',
    appliesTo: ['module', 'script', 'engine'],
    help: 'with --pipeline, begin a new stage at this submodule; repeat it for each stage after the first'
  },
  recompute: {
    type: boolean,
    implied: false,
    to: 'spec',
    appliesTo: ['module', 'script'],
    help: 'save memory by computing activations again in the backward pass'
  }
})
