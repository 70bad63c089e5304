import { layers, type Model } from '../description/index.ts'
import type { ZooInput } from './types.ts'

const LAYERS = 3
const HEADS = 3
const SIZE = 48

/**
 * The smallest model of minGPT (github.com/karpathy/minGPT), based on Radford 2019: three blocks with three heads, a width of 48 and no
 * dropout. It has 84,912 parameters, plus 96 per character in the vocabulary and 48 per position.
 */
export function gptNano({ shape, classes, vocabulary = classes, labelPerSample }: ZooInput): Model {
  const std = 0.02
  const weight = { filler: { type: 'gaussian', std } as const }
  // The projections into the residual stream start smaller the more residual additions there are.
  const last = { filler: { type: 'gaussian', std: std / Math.sqrt(2 * LAYERS) } as const }
  const bias = { decayMult: 0 }
  const fixed = { decayMult: 0 }
  const b = layers('gpt-nano', shape)
    .layer('embedding', 'tokens', { vocabulary, size: SIZE, weight, ...fixed })
    .layer('positionalEmbedding', 'positions', { weight, ...fixed })
  for (let i = 1; i <= LAYERS; i++) {
    const name = `block${i}`
    const input = b.last
    b.layerNorm(`${name}.norm1`, fixed)
      .layer('selfAttention', `${name}.attention`, { heads: HEADS, weight, outputWeight: last, bias })
      .add(`${name}.sum1`, { inputs: [input, `${name}.attention`] })
      .layerNorm(`${name}.norm2`, fixed)
      .innerProduct(`${name}.wide`, { outputs: 4 * SIZE, axis: 2, activation: 'gelu', weight, bias })
      .innerProduct(`${name}.narrow`, { outputs: SIZE, axis: 2, weight: last, bias })
      .add(`${name}.sum2`, { inputs: [`${name}.sum1`, `${name}.narrow`] })
  }
  b.layerNorm('norm', fixed)
  if (labelPerSample) b.layer('transpose', 'channels', { order: [2, 1] }).layer('globalAveragePool', 'pool', {})
  return b.innerProduct('head', { outputs: classes, axis: labelPerSample ? 1 : 2, weight, bias: false }).describe()
}
