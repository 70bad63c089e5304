import { MalformedError } from '../../common/index.ts'

export const MAX_AUDIO_BYTES = 2 ** 28
/** The highest rate that FLAC can store. The work of resampling grows with the rate. */
export const MAX_SAMPLE_RATE = 2 ** 20 - 1

/** A sound file whose structure has been checked. */
export interface Sound {
  /** In hertz. */
  sampleRate: number
  /** The number of samples in each channel. */
  length: number
  /** Says how the length in the header differs from the samples that the file has, if it does. */
  wrongLength?: string | undefined
  /**
   * Decodes the first `count` samples, which must not exceed `length`, as the mean of all channels. Integers are scaled to [−1, 1).
   *
   * @throws MalformedError whose message completes a sentence about the record
   */
  read(count: number): Promise<Float32Array>
}

/** Returns the command that converts a file to one that can be read. */
export function conversionCommand(extension: string): string {
  return `ffmpeg -i clip.${extension} -sample_fmt s16 converted.flac`
}

/** @param what - the kind of file, as in `an MP3 file` */
export function unsupported(what: string, extension: string): MalformedError {
  return new MalformedError(`is ${what}, which is not supported (convert it with: ${conversionCommand(extension)})`)
}

export function damaged(format: string, problem: string): MalformedError {
  return new MalformedError(`is a damaged ${format} file (${problem})`)
}
