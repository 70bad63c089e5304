import { InvalidParametersError, MalformedError } from '../../common/index.ts'
import { openSound } from '../audio/decode.ts'
import { oddFactor } from '../audio/fft.ts'
import { type MelSettings, melFilters } from '../audio/mel.ts'
import type { Sound } from '../audio/sound.ts'
import type { Field, IndexContext } from '../formats/types.ts'
import type { UriOptions } from '../options.ts'
import { sampleOrder } from '../order.ts'
import { createPace } from '../pace.ts'
import { sampleSize } from '../splits.ts'
import { AUDIO_FEATURES, type AudioFeatures, type AudioSettings, audioShape, createFeatureReader } from './audio-settings.ts'
import type { TrainingRecords } from './types.ts'

/** The rate and the duration are derived from this many clips. */
const SAMPLE_CLIPS = 512
/** The mean and the deviation are derived from this much sound, but from no fewer clips than this. */
const SCALING_SECONDS = 120
const MIN_SCALING_CLIPS = 16

const MAX_DEFAULT_RATE = 16_000
const [MIN_RATE, MAX_RATE] = [1000, 384_000]
/** The default duration holds this share of the clips completely, unless it would be longer than `MAX_DEFAULT_SECONDS`. */
const WHOLE_SHARE = 0.9
const MAX_DEFAULT_SECONDS = 10
const MAX_SECONDS = 600
/** A clip has at most this many samples, and its tensor this many values. */
const MAX_VALUES = 2 ** 24

const DEFAULT_MELS = 40
const [HOP_SECONDS, WINDOW_SECONDS] = [0.01, 0.025]
/** Long clips get a longer hop, because the size of many models grows with the number of frames. */
const MAX_DEFAULT_FRAMES = 128
const [MIN_FFT, MAX_FFT, MAX_ODD_FACTOR] = [16, 2 ** 16, 125]

/**
 * Derives the settings of the audio encoding from the options and from a sample of the training clips.
 *
 * @throws InvalidParametersError if an option is invalid, MalformedError if no clip of the sample can be read
 */
export async function planAudio({ name }: Field, records: TrainingRecords, context: IndexContext): Promise<AudioSettings> {
  const { options } = context
  const sounds = await sampleSounds(name, records, context)
  const rates = sounds.map(sound => sound.sampleRate)
  const usualRate = Math.max(MIN_RATE, Math.min(MAX_DEFAULT_RATE, quantile(rates, 0.5)))
  const sampleRate = options.integer('sample-rate', MIN_RATE, MAX_RATE) ?? usualRate
  const tenths = sounds.map(sound => Math.ceil((10 * sound.length) / sound.sampleRate))
  const seconds = options.number('duration', 0.001, MAX_SECONDS) ?? Math.min(MAX_DEFAULT_SECONDS, quantile(tenths, WHOLE_SHARE) / 10)
  const samples = Math.round(seconds * sampleRate)
  const features = options.choice('features', AUDIO_FEATURES) ?? 'log-mel'
  const settings: AudioFeatures = { features, sampleRate, samples }
  if (features !== 'waveform') settings.mel = planMel(sampleRate, samples, options)
  const values = Math.max(samples, sampleSize(audioShape(settings)))
  if (values > MAX_VALUES) {
    throw new InvalidParametersError(`a clip would have ${values} values, but the limit is ${MAX_VALUES}; choose a shorter duration`)
  }
  const [mean, std] = [options.number('mean', -1000, 1000), options.number('std', 1e-6, 1000)]
  const measures = features !== 'waveform' && (mean === undefined || std === undefined)
  const usual = measures ? await measureScaling(sounds, settings, context) : { mean: 0, std: 1 }
  return { field: name, ...settings, mean: mean ?? usual.mean, std: std ?? usual.std }
}

function planMel(sampleRate: number, samples: number, options: UriOptions): MelSettings {
  const isValid = (size: number) => size >= MIN_FFT && size <= MAX_FFT && size % 2 === 0 && oddFactor(size) <= MAX_ODD_FACTOR
  const expected = `an even number from ${MIN_FFT} to ${MAX_FFT} whose odd factor is at most ${MAX_ODD_FACTOR}, such as 400 or 512`
  const givenFft = options.parse('fft', expected, text => (isValid(Number(text)) ? Number(text) : undefined))
  const usualHop = Math.max(Math.round(HOP_SECONDS * sampleRate), Math.ceil(samples / MAX_DEFAULT_FRAMES))
  const hop = options.integer('hop', 1, MAX_FFT) ?? Math.min(usualHop, (givenFft ?? MAX_FFT) / 2)
  const fft = givenFft ?? Math.min(MAX_FFT, 2 ** Math.ceil(Math.log2(Math.max(WINDOW_SECONDS * sampleRate, 2 * hop))))
  const givenMels = options.integer('mels', 1, 1024)
  const mel = { mels: givenMels ?? Math.min(DEFAULT_MELS, Math.floor(fft / 4)), fft, hop }
  const empty = melFilters(sampleRate, mel).filter(({ weights }) => weights.length === 0).length
  if (empty === 0) return mel
  throw new InvalidParametersError(
    `${empty} of the ${mel.mels} mel bands would be empty with fft=${fft}; choose fewer mels or a larger fft`
  )
}

/** Returns the clips in a random order, because records are often sorted by class. */
async function sampleSounds(field: string, records: TrainingRecords, { signal, useNewTableRule }: IndexContext): Promise<Sound[]> {
  const { ids, columns } = await records.sample([field], SAMPLE_CLIPS)
  const sounds: Sound[] = []
  let firstProblem: string | undefined
  const pace = createPace('sampling clips', signal)
  for (const i of sampleOrder(ids.length, 'audio sample', 0)) {
    try {
      const sound = openSound(columns[field][i])
      // Table rules 1 and 2 skip such clips.
      if (sound.wrongLength === undefined || useNewTableRule?.(3) !== false) sounds.push(sound)
    } catch (error) {
      // Bad records are reported when they are checked or encoded.
      if (!(error instanceof MalformedError)) throw error
      firstProblem ??= `${records.describe(ids[i])} ${error.message}`
    }
    if (pace.due()) await pace.rest()
  }
  if (sounds.length > 0) return sounds
  throw new MalformedError(`none of the ${ids.length} clips that were sampled can be read: ${firstProblem}`)
}

async function measureScaling(sounds: Sound[], settings: AudioFeatures, { signal }: IndexContext): Promise<{ mean: number; std: number }> {
  const read = createFeatureReader(settings)
  const clips = Math.max(MIN_SCALING_CLIPS, Math.floor((SCALING_SECONDS * settings.sampleRate) / settings.samples))
  const pace = createPace('sampling clips', signal)
  let [count, sum, squares] = [0, 0, 0]
  for (const sound of sounds.slice(0, clips)) {
    const values = await read(sound).catch(error => {
      // It is reported when it is encoded.
      if (error instanceof MalformedError) return []
      throw error
    })
    for (const value of values) {
      sum += value
      squares += value * value
    }
    count += values.length
    if (pace.due()) await pace.rest()
  }
  if (count === 0) throw new MalformedError('none of the clips that were sampled can be decoded; copy or write the files again')
  // Rounding hides the last bits, so that every node derives the same numbers.
  const round = (value: number) => Math.round(10 * value) / 10
  return { mean: round(sum / count), std: Math.max(1, round(Math.sqrt(Math.max(0, squares / count - (sum / count) ** 2)))) }
}

function quantile(values: number[], share: number): number {
  return values.toSorted((a, b) => a - b)[Math.floor(share * values.length)]
}
