import { layers, type Model } from '../description/index.ts'
import type { ZooInput } from './types.ts'

/** A larger vocabulary, such as that of a subword tokenizer, gets an embedding. */
const MAX_ONE_HOT = 4096

/**
 * The character-level model of char-rnn (github.com/karpathy/char-rnn) with its default settings: two LSTM layers of 128 units over one-hot
 * characters, which predict the next character. It has 240,321 parameters for 65 characters.
 */
export function charLstm({ shape, classes, vocabulary = classes, labelPerSample }: ZooInput): Model {
  const weight = { filler: { type: 'uniform', min: -0.08, max: 0.08 } as const }
  const b = layers('char-lstm', shape)
  if (vocabulary <= MAX_ONE_HOT) b.layer('oneHot', 'characters', { vocabulary })
  else b.layer('embedding', 'tokens', { vocabulary, size: 128, weight })
  for (const i of [1, 2]) b.layer('lstm', `lstm${i}`, { size: 128, weight, bias: weight })
  if (labelPerSample) b.layer('transpose', 'channels', { order: [2, 1] }).layer('globalMaxPool', 'pool', {})
  return b.innerProduct('decoder', { outputs: classes, axis: labelPerSample ? 1 : 2, weight, bias: weight }).describe()
}
