// Images and sounds are stored one to a file, and are found in the same kinds of folders, lists and tables.
import { MAX_AUDIO_BYTES } from '../audio/sound.ts'
import { MAX_IMAGE_BYTES } from '../images/pixels.ts'

/** Folders that archivers, file systems and file servers create. */
export const SYSTEM_FOLDER = /(^|\/)(__MACOSX|@eaDir|lost\+found)(\/|$)/

const RECORDING_WORD = /^(dur(ation)?|len(gth)?|start|end|stop|o(n|ff)set|sec(ond)?s?|time|size|snr|weight|score|confidence|age)$/i

/** A kind of file that holds one sample. */
export interface Medium {
  /** The name of the format that reads such files. */
  format: 'images' | 'audio'
  /** The name and the type of their field. */
  field: 'image' | 'audio'
  /** What messages call one file. */
  noun: string
  /** The supported file formats, for messages. */
  fileFormats: string
  maxBytes: number
  isName(name: string): boolean
  /** The extensions that a list may leave out. */
  extensions: string[]
  /** The headers of a list's first column that may name files without their extension. */
  listColumn: RegExp
  /** The same for any column of a wider table. */
  tableColumn: RegExp
  /** Returns the folders beside a list that usually hold its files, given a name such as `train`. */
  usualFolders(split: string): string[]
}

export function isImageName(name: string): boolean {
  return /\.(jpe?g|jfif|png|webp|gif|tiff?|avif|bmp|p[bgpn]m)$/i.test(name) && !SYSTEM_FOLDER.test(name)
}

export function isAudioName(name: string): boolean {
  return /\.(wave?|flac)$/i.test(name) && !SYSTEM_FOLDER.test(name)
}

/** Returns whether a column of fractions describes a recording, as its duration does, rather than being a feature computed from it. */
export function describesRecording(column: string): boolean {
  const words = column.replace(/([a-z])([A-Z])/g, '$1 $2').split(/[^a-z]+/i)
  return words.some(word => RECORDING_WORD.test(word))
}

/** The names of sound files that must be converted first. */
export const OTHER_AUDIO_NAME = /\.(mp3|og[ga]|opus|m4a|aac|wma|aiff?|au|sph)$/i

export const IMAGES: Medium = {
  format: 'images',
  field: 'image',
  noun: 'image',
  fileFormats: 'JPEG, PNG, WebP, GIF, TIFF, AVIF, BMP, PGM or PPM',
  maxBytes: MAX_IMAGE_BYTES,
  isName: isImageName,
  extensions: ['.jpg', '.png', '.jpeg', '.tif', '.JPG', '.JPEG'],
  listColumn: /^(id|name|path|(image|img|file|photo|picture).*|id.code)$/i,
  tableColumn: /^(image|img|photo|picture|file)[ _-]?(id|name|path)?$|^id.code$/i,
  usualFolders: split => [`${split}_images`, 'images']
}

export const AUDIO: Medium = {
  format: 'audio',
  field: 'audio',
  noun: 'clip',
  fileFormats: 'WAV or FLAC',
  maxBytes: MAX_AUDIO_BYTES,
  isName: isAudioName,
  extensions: ['.wav', '.flac', '.WAV'],
  listColumn: /^(id|f?name|path|(audio|clip|sound|wav|file).*)$/i,
  tableColumn: /^(audio|clip|sound|wav|file)[ _-]?(id|name|path)?$|^fname$/i,
  usualFolders: split => [`${split}_audio`, `audio_${split}`, 'audio', 'clips', 'wavs']
}
