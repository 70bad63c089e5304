// A preset decides what the options of a URI leave open: how images are decoded and scaled, and how labels are interpreted.
import { InvalidParametersError } from '../../common/index.ts'
import { UriOptions } from '../options.ts'
import { isRemote } from '../storage/location.ts'
import { hasTransformOptions } from '../transforms/options.ts'
import { joinUri, parseUri, type UriParts, withOptions } from '../uri.ts'

/** `classic` gives the values of Caffe's data layers, which stored runs depend on. `standard` follows torchvision. */
export type Preset = 'classic' | 'standard'

/** The formats whose images the classic preset decodes in advance, and the options that it has for each. */
const IMAGE_OPTIONS = new Map([
  ['idx', ['classes']],
  ['cifar', []],
  ['images', ['height', 'width', 'channels', 'bgr']],
  ['lmdb', []]
])

interface ResumedData {
  dataUri?: string
  isDataShared?: boolean
}

/** Thrown for data that only the standard preset can represent. Its message says why, as in `the images differ in size`. */
export class NeedsStandardPreset extends Error {}

/** Returns whether the classic preset decodes the images of a format in advance. */
export function isClassicImageFormat(prefix: string | undefined): boolean {
  return IMAGE_OPTIONS.has(prefix ?? '')
}

/** Returns whether a URI has no options but `validation`, those of its format's classic preset, and `others`. */
export function hasOnlyClassicOptions({ prefix = '', options }: UriParts, others: string[] = []): boolean {
  const allowed = ['validation', ...(prefix === 'text' ? ['length'] : (IMAGE_OPTIONS.get(prefix) ?? [])), ...others]
  return options.every(([name]) => allowed.includes(name))
}

/**
 * Returns the preset of a URI. The rule for a URI that does not name one must never change, because runs and programs store such URIs.
 *
 * @param isShared - whether the files are shared through the mesh
 * @throws InvalidParametersError if the URI asks for the classic preset, but that does not apply to it
 */
export function presetOf(uri: UriParts, isShared: boolean): Preset {
  const given = presetOption(new UriOptions(uri.options, joinUri(uri)))
  if (uri.prefix === 'npy' || uri.prefix === 'text') return given ?? 'classic'
  const hasImages = isClassicImageFormat(uri.prefix)
  if (given === undefined) return hasImages && hasOnlyClassicOptions(uri) && !isShared && !isRemote(uri.location) ? 'classic' : 'standard'
  if (given === 'standard') return given
  if (!hasImages) throw new InvalidParametersError('preset=classic needs one of the prefixes images:, idx:, cifar:, lmdb:, npy: and text:')
  const other = otherPixelOption(uri)
  if (other !== undefined)
    throw new InvalidParametersError(`preset=classic does not have the option '${other}'; remove that, or use preset=standard`)
  return given
}

function namesPreset(uri: string): boolean {
  return parseUri(uri).options.some(([name]) => name === 'preset')
}

export function presetOption(options: UriOptions): Preset | undefined {
  return options.choice('preset', ['classic', 'standard'])
}

/**
 * Returns the URI with which a new job reads its data. Only the prefix, the location and the options about pixels choose the preset. It is
 * added to the URI if the other options, or sharing the files, would otherwise change it.
 *
 * @param job.resumed - the data of the run that the job resumes, whose preset it keeps
 */
export function withPreset(uri: string, job: { isShared?: boolean; resumed?: ResumedData | undefined } = {}): string {
  const { isShared = false, resumed } = job
  const parts = parseUri(uri)
  const isDecided = namesPreset(uri) || otherPixelOption(parts) !== undefined
  if (isDecided || !isClassicImageFormat(parts.prefix)) return uri
  const earlier = resumed?.dataUri === undefined ? undefined : parseUri(resumed.dataUri)
  const isResumed = earlier !== undefined && earlier.prefix === parts.prefix
  const preset = isResumed ? presetOf(earlier, resumed?.isDataShared === true) : presetOf({ ...parts, options: [] }, false)
  return preset === presetOf(parts, isShared) ? uri : withOptions(uri, [['preset', preset]])
}

/** Returns the name of an option that changes pixels in a way that only the standard preset supports. */
function otherPixelOption({ prefix = '', options }: UriParts): string | undefined {
  const changesPixels = (name: string) => ['exif', 'range', 'pixels'].includes(name) || hasTransformOptions(new UriOptions([[name, '']]))
  return options.map(([name]) => name).find(name => changesPixels(name) && !IMAGE_OPTIONS.get(prefix)?.includes(name))
}
