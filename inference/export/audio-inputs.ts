import { type AudioSettings, hannWindow, MIN_POWER, melFilters, RANGE_DB } from '../../datasets/index.ts'
import type { Front } from './front.ts'

/** Takes waveforms of any length as `[N, length]`. They must have one channel and the model's sample rate. */
export function fromAudio(front: Front, settings: AudioSettings, name: string): string {
  const { samples, mel, mean, std } = settings
  const raw = front.input(name, 'float32', ['length'])
  // Negative padding cuts.
  const missing = front.op('Sub', [front.ints(samples), front.op('Shape', [raw], { start: 1 })])
  const clip = front.op('Pad', [raw, front.op('Concat', [front.ints(0, 0, 0), missing], { axis: 0 })])
  const features = mel === undefined ? front.op('Unsqueeze', [clip, front.ints(1)]) : spectrogram(front, clip, settings)
  return front.op('Div', [front.op('Sub', [features, front.floats([mean])]), front.floats([std])])
}

function spectrogram(front: Front, clip: string, { features, sampleRate, mel }: AudioSettings): string {
  const { mels, fft, hop } = mel!
  const centred = front.op('Unsqueeze', [front.op('Pad', [clip, front.ints(0, fft / 2, 0, fft / 2)]), front.ints(2)])
  const spectrum = front.op('STFT', [centred, front.op('Squeeze', [front.ints(hop)]), front.floats([...hannWindow(fft)])])
  const power = front.op('ReduceSumSquare', [spectrum, front.ints(3)], { keepdims: 0 })
  const matrix = new Array<number>((fft / 2 + 1) * mels).fill(0)
  for (const [band, { first, weights }] of melFilters(sampleRate, mel!).entries()) {
    for (const [i, weight] of weights.entries()) matrix[(first + i) * mels + band] = weight
  }
  const bands = front.op('Max', [front.op('MatMul', [power, front.floats(matrix, [fft / 2 + 1, mels])]), front.floats([MIN_POWER])])
  const decibels = front.op('Mul', [front.op('Log', [bands]), front.floats([10 / Math.LN10])])
  const floor = front.op('Sub', [front.op('ReduceMax', [decibels, front.ints(1, 2)]), front.floats([RANGE_DB])])
  const frames = front.op('Max', [decibels, floor])
  return features === 'log-mel' ? front.op('Unsqueeze', [front.op('Transpose', [frames], { perm: [0, 2, 1] }), front.ints(1)]) : frames
}
