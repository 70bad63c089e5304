import { layers, type Model } from '../description/index.ts'
import type { ZooInput } from './types.ts'

const HEAD_SIZE = 16

export interface GptOptions {
  /** @default 3 */
  blocks?: number
  /** The model's width is 16 times this. @default 3 */
  heads?: number
}

/**
 * The smallest model of minGPT (github.com/karpathy/minGPT), based on Radford 2019: three blocks with three heads, a width of 48 and no
 * dropout. It has 84,912 parameters, plus 96 per character in the vocabulary and 48 per position.
 */
export function gptNano(
  { shape, classes, vocabulary = classes, labelPerSample }: ZooInput,
  { blocks = 3, heads = 3 }: GptOptions = {}
): Model {
  const size = heads * HEAD_SIZE
  const std = 0.02
  const weight = { filler: { type: 'gaussian', std } as const }
  // The projections into the residual stream start smaller the more residual additions there are.
  const last = { filler: { type: 'gaussian', std: std / Math.sqrt(2 * blocks) } as const }
  const bias = { decayMult: 0 }
  const fixed = { decayMult: 0 }
  const b = layers('gpt-nano', shape)
    .layer('embedding', 'tokens', { vocabulary, size, weight, ...fixed })
    .layer('positionalEmbedding', 'positions', { weight, ...fixed })
  for (let i = 1; i <= blocks; i++) {
    const name = `block${i}`
    const input = b.last
    b.layerNorm(`${name}.norm1`, fixed)
      .layer('selfAttention', `${name}.attention`, { heads, weight, outputWeight: last, bias })
      .add(`${name}.sum1`, { inputs: [input, `${name}.attention`] })
      .layerNorm(`${name}.norm2`, fixed)
      .innerProduct(`${name}.wide`, { outputs: 4 * size, axis: 2, activation: 'gelu', weight, bias })
      .innerProduct(`${name}.narrow`, { outputs: size, axis: 2, weight: last, bias })
      .add(`${name}.sum2`, { inputs: [`${name}.sum1`, `${name}.narrow`] })
  }
  b.layerNorm('norm', fixed)
  if (labelPerSample) b.layer('transpose', 'channels', { order: [2, 1] }).layer('globalAveragePool', 'pool', {})
  return b.innerProduct('head', { outputs: classes, axis: labelPerSample ? 1 : 2, weight, bias: false }).describe()
}
