// Looks at the lengths and the rates of a dataset's clips without decoding them.
import { MalformedError, TooLargeError } from '../../common/index.ts'
import { openSound } from '../audio/decode.ts'
import { lengthAt } from '../audio/resample.ts'
import type { Sound } from '../audio/sound.ts'
import type { AudioSettings } from '../encodings/audio-settings.ts'
import type { BadRecord } from '../encodings/types.ts'
import { counted } from '../formats/tables/common.ts'
import type { Columns, IndexContext, SplitIndex, Value } from '../formats/types.ts'
import { createPace } from '../pace.ts'
import type { OpenOptions } from '../types.ts'
import type { SelectedRecords } from './selected-records.ts'

/** Of a split that is too large to be checked, this many clips are measured. */
const SAMPLED_CLIPS = 512

/**
 * Reports how many clips are longer than the model's input, and how many state a wrong length.
 *
 * @param isSmall - returns whether all records of a split can be read
 */
export async function noteCutClips(
  { field, sampleRate, samples }: AudioSettings,
  splits: SelectedRecords[],
  isSmall: (index: SplitIndex) => boolean,
  { note, signal, modelColumns, useNewTableRule }: IndexContext
): Promise<void> {
  const pace = createPace('measuring clips', signal)
  const longest = { length: samples, name: '' }
  const misstated: string[] = []
  let [measured, cut, isSampled] = [0, 0, false]
  for (const records of splits.filter(split => split.count > 0)) {
    const isWhole = isSmall(records.source.index)
    isSampled ||= !isWhole
    for await (const { ids, columns } of isWhole ? records.scan([field]) : [await records.sample([field], SAMPLED_CLIPS)]) {
      for (const [i, id] of ids.entries()) {
        if (pace.due()) await pace.rest()
        const sound = openIfValid(columns[field][i])
        if (sound === undefined) continue
        const length = lengthAt(sound, sampleRate)
        measured++
        if (sound.wrongLength !== undefined) misstated.push(`${records.describe(id)}: ${sound.wrongLength}`)
        if (length > samples) cut++
        if (length > longest.length) Object.assign(longest, { length, name: records.describe(id) })
      }
    }
  }
  if (misstated.length > 0 && useNewTableRule?.(3) !== false) {
    const which = `${misstated.length} of ${counted(measured, isSampled ? 'sampled clip' : 'clip')}`
    note(`the header states another length in ${which} (${misstated[0]}); the samples that are there are used`)
  }
  if (cut === 0) return
  const seconds = (length: number) => `${Number((length / sampleRate).toFixed(3))} s`
  const isTrained = modelColumns !== undefined
  const advice = isTrained ? 'the model takes no more, so divide longer recordings' : '--data-option duration=SECONDS changes that'
  const example = `${longest.name} lasts ${seconds(longest.length)}`
  if (measured === 1) return note(`${example} and is cut to its first ${seconds(samples)}; ${advice}`)
  const which = `${cut} of ${counted(measured, isSampled ? 'sampled clip' : 'clip')} ${cut === 1 ? 'is' : 'are'}`
  note(`${which} cut to the first ${seconds(samples)} (${example}); ${advice}`)
}

/** Returns the clips that a run with table rules 2 has skipped because they state a wrong length, so that it keeps its samples. */
export function findFormerlyBadClips(inputs: AudioSettings[], columns: Columns, { useNewTableRule }: IndexContext): BadRecord[] {
  return inputs.flatMap(({ field }) =>
    Array.from(columns[field]).flatMap((value, index) => {
      const reason = openIfValid(value)?.wrongLength
      return reason !== undefined && useNewTableRule?.(3) === false ? [{ index, reason }] : []
    })
  )
}

/**
 * A few bytes of FLAC can hold a whole clip, so the size of the data does not bound the work of decoding it. The number of clips and their
 * rate do. The model's own rate is always allowed.
 *
 * @throws TooLargeError
 */
export async function checkSoundLimits(
  { field, sampleRate }: AudioSettings,
  splits: SelectedRecords[],
  limits: NonNullable<OpenOptions['soundLimits']>
): Promise<void> {
  const count = splits.reduce((sum, split) => sum + split.count, 0)
  if (count > limits.clips)
    throw new TooLargeError(`there are ${counted(count, 'clip')}, but the limit is ${limits.clips}; send fewer at once`)
  const highest = Math.max(limits.sampleRate, sampleRate)
  const pace = createPace('measuring clips')
  for (const records of splits.filter(split => split.count > 0)) {
    for await (const { ids, columns } of records.scan([field])) {
      for (const [i, id] of ids.entries()) {
        const rate = openIfValid(columns[field][i])?.sampleRate ?? 0
        if (rate > highest) throw new TooLargeError(`${records.describe(id)} has ${rate} Hz, but the limit is ${highest}; resample it`)
        if (pace.due()) await pace.rest()
      }
    }
  }
}

function openIfValid(value: Value): Sound | undefined {
  try {
    return openSound(value)
  } catch (error) {
    // A bad record is reported when it is checked or encoded.
    if (error instanceof MalformedError) return undefined
    throw error
  }
}
