import { posix } from 'node:path'
import { InvalidParametersError, MalformedError, parseJson } from '../../common/index.ts'
import { decodeName } from '../bytes.ts'
import { printable } from '../options.ts'
import type { FileEntry, Listing } from '../storage/types.ts'
import type { Cursor } from './containers/cursor.ts'
import { type Signature, shardFiles } from './containers/files.ts'
import { indexShards, openShards, type ShardDetails } from './containers/records.ts'
import { type Shard, scanShards } from './containers/scan.ts'
import type { Container, Observer, Sample, Unit } from './containers/types.ts'
import { decodeNpy, labelOf, narrowed, sampleOrProblem } from './containers/values.ts'
import { AUDIO, IMAGES, type Medium } from './media.ts'
import { checkTrainingClasses, listMediaFolder, type MediaList } from './media-listing.ts'
import { isAuxiliary, splitOf } from './split-files.ts'
import { quote } from './tables/common.ts'
import { hasValidChecksum, type TarMember, tarMembers } from './tar.ts'
import type { Format, IndexContext, NdArray } from './types.ts'
import { chooseKeyRule, hasDottedKeys, type KeyRule, keyOf, middleOf } from './webdataset-keys.ts'

const SIGNATURE: Signature = { name: /\.(tar|tar\.gz|tgz)$/i, magic: hasValidChecksum }
/** The number of members that show whether an archive holds class folders. */
const PROBED_MEMBERS = 64
/** The number of members that show where keys end, if some names have several dots. */
const PROBED_DOTTED_MEMBERS = 512
/** No sample has more files than this, so a longer run of members need not be kept in memory to its end. */
const MAX_RUN_MEMBERS = 4096
const MAX_JSON_DEPTH = 8
const LABEL_EXTENSION = /(^|\.)(cls2?|class|label|index|inx|id)$/
const TEXT_EXTENSION = /(^|\.)(txt|text|transcript)$/
const JSON_EXTENSION = /(^|\.)jso?n$/
const NPY_EXTENSION = /(^|\.)npy$/
/** Hidden files, the by-products of macOS, and the names that WebDataset reserves for metadata. */
const METADATA = /(^|\/)(\.[^/.][^/]*|__MACOSX)(\/|$)|^__[^/]*__(\/|$)/
const DOTTED_KEYS = 'samples whose key was taken to end at the last dot (--data-option keys=first-dot changes that)'
const MEDIA = { image: IMAGES, audio: AUDIO }
const NO_BYTES = new Uint8Array(0)

interface TarLayout {
  /** Set if the archive holds only images or only sounds in folders, each of which is a sample. */
  folders: Medium['field'] | undefined
  keys: KeyRule
}

/** The adjacent members of an archive that have the same key. */
interface Group {
  key: string
  members: (Member & { extension: string })[]
}

interface Member extends TarMember {
  /** The content, unless the scan does not need it. */
  bytes: Buffer | undefined
}

function keysOption(context: IndexContext | undefined): KeyRule | undefined {
  return context?.options.choice('keys', ['first-dot', 'last-dot'])
}

export function isTarName({ name }: FileEntry): boolean {
  return SIGNATURE.name.test(name)
}

/** @param context - is given while the archives are scanned */
const tarContainer = (context?: IndexContext): Container<TarLayout> => ({
  async readHeader(cursor) {
    let [images, sounds, others, hasLabels] = [0, 0, 0, false]
    const paths: string[] = []
    let hasDots = false
    try {
      for await (const { path, kind } of tarMembers(cursor, false)) {
        if (kind !== 'file' || METADATA.test(path)) continue
        if (posix.basename(path).includes('.')) paths.push(path)
        hasDots ||= middleOf(path) !== ''
        if (images + sounds + others === PROBED_MEMBERS) {
          if (!hasDots || paths.length >= PROBED_DOTTED_MEMBERS) break
          continue
        }
        if (path.endsWith('.cls')) hasLabels = true
        if (IMAGES.isName(path) && posix.dirname(path) !== '.') images++
        else if (AUDIO.isName(path) && posix.dirname(path) !== '.' && !isAuxiliary({ name: path } as FileEntry)) sounds++
        else if (!isAuxiliary({ name: path } as FileEntry)) others++
      }
    } catch (error) {
      // The scan reaches the same damage, and reports it after the samples that precede it.
      if (!(error instanceof MalformedError)) throw error
    }
    cursor.position = 0
    const medium = images > 4 * (sounds + others) ? 'image' : sounds > 4 * (images + others) ? 'audio' : undefined
    return { folders: hasLabels ? undefined : medium, keys: keysOption(context) ?? chooseKeyRule(paths) }
  },

  async *units(cursor, layout, observer) {
    const { folders } = layout
    const firstExtensions = new Map<string, string>()
    const splits = new Set<string>()
    for await (const group of groupMembers(cursor, layout, observer, context)) {
      if (observer !== undefined && !folders) {
        const { extension, path } = group.members[0]!
        if ((firstExtensions.get(group.key) ?? extension) !== extension) {
          throw new InvalidParametersError(
            `${quote(path)} is not next to the other files of its sample in the tar archive; create the archive with tar --sort=name`
          )
        }
        firstExtensions.set(group.key, extension)
        const split = splitOf(posix.dirname(path))
        if (split !== undefined && !splits.has(split) && splits.add(split).size === 2) {
          observer.count('archives whose training and test folders are read as one split (write a shard for each split)')
        }
      }
      yield await toUnit(group, folders !== undefined, observer)
    }
  }
})

/** Tar archives of WebDataset samples, or of images or sounds in one folder per class. */
export const webdatasetFormat: Format<ShardDetails<TarLayout>> = {
  name: 'webdataset',

  recognizes({ files }) {
    const data = files.filter(file => !isAuxiliary(file))
    const tars = data.filter(isTarName)
    const bytes = (list: FileEntry[]) => list.reduce((sum, file) => sum + file.size, 0)
    // Shards may come with a few tables of metadata each, whereas an unpacked folder may still contain its archive.
    return 4 * tars.length >= data.length && 3 * bytes(tars) > 2 * bytes(data)
  },

  async index(listing, context) {
    const splits = await scanShards(tarContainer(context), await shardFiles(listing, SIGNATURE, context), context)
    const shards = splits.flat().filter(shard => shard.offsets.length > 0)
    const classFolders = shards.find(shard => shard.header.folders !== undefined)
    const medium = classFolders && MEDIA[classFolders.header.folders!]
    const other = medium && shards.find(shard => shard.header.folders !== medium.field)
    if (other !== undefined) {
      const contents = ({ file, header: { folders } }: Shard<TarLayout>) =>
        `${file.displayName} holds ${folders ? `only ${MEDIA[folders].noun}s` : 'WebDataset samples'}`
      throw new InvalidParametersError(`${contents(classFolders!)}, but ${contents(other)}; name shards of one kind`)
    }
    const found = indexShards(medium ? labelByFolder(splits, listing, medium, context) : splits)
    if (found.train.fields.every(field => field.type === 'bytes')) {
      throw new InvalidParametersError(`'${listing.displayName}' has no samples such as 0001.jpg with 0001.cls; unpack it first`)
    }
    return found
  },

  open: (index, storage) => openShards(tarContainer(), index, storage)
}

/** Groups adjacent members by their key. The rest of a member's name is its extension. */
async function* groupMembers(cursor: Cursor, layout: TarLayout, observer?: Observer, context?: IndexContext): AsyncGenerator<Group> {
  const { folders, keys } = layout
  const outerRule = folders || keys === 'last-dot' ? 'last-dot' : 'first-dot'
  const divide = (run: Member[]): Group[] => {
    const paths = run.map(member => member.path)
    const couldBeDotted = !folders && layout.keys === 'mixed' && paths.some(middleOf) && hasDottedKeys(paths)
    // A run with table rules 1 keeps its samples.
    if (couldBeDotted && context?.useNewTableRule?.() === false) layout.keys = 'first-dot'
    const isDotted = couldBeDotted && layout.keys === 'mixed'
    const groups: Group[] = []
    for (const member of run) {
      const key = keyOf(member.path, isDotted ? 'last-dot' : outerRule)
      if (groups.at(-1)?.key !== key) {
        groups.push({ key, members: [] })
        if (isDotted && middleOf(member.path) !== '') observer?.count(DOTTED_KEYS)
      }
      groups.at(-1)!.members.push({ ...member, extension: member.path.slice(key.length + 1).toLowerCase() })
    }
    return groups
  }
  let run: Member[] = []
  for await (const member of tarMembers(cursor, observer !== undefined)) {
    const { path, size } = member
    const reason = reasonToSkip(member, folders)
    if (reason !== undefined) {
      observer?.count(`archive members that were skipped because they ${reason}`)
      continue
    }
    const previous = run.at(-1)?.path
    const rule = layout.keys === 'mixed' && run.length >= MAX_RUN_MEMBERS ? 'last-dot' : outerRule
    if (previous !== undefined && (folders || keyOf(previous, rule) !== keyOf(path, rule))) {
      yield* divide(run)
      run = []
    }
    const isParsed = [LABEL_EXTENSION, TEXT_EXTENSION, JSON_EXTENSION, NPY_EXTENSION].some(pattern => pattern.test(path.toLowerCase()))
    run.push({ ...member, bytes: isParsed || observer === undefined ? await cursor.take(size) : undefined })
  }
  yield* divide(run)
}

function reasonToSkip({ path, kind }: TarMember, folders: TarLayout['folders']): string | undefined {
  if (METADATA.test(path)) return 'are hidden or metadata'
  if (kind !== 'file') return 'are links or special files (tar --dereference --hard-dereference stores their content)'
  if (folders) return MEDIA[folders].isName(path) ? undefined : `are not ${MEDIA[folders].noun}s`
  if (!posix.basename(path).includes('.')) return 'have no extension'
  return /(^|\/)(readme|licen[cs]e)\.(md|txt)$/i.test(path) ? 'are documentation' : undefined
}

async function toUnit({ members }: Group, folders: boolean, observer: Observer | undefined): Promise<Unit> {
  const decode = async (): Promise<Sample> => {
    const sample: Sample = new Map()
    // The order decides which of two images or two equal names gets the plain name, so it must not depend on the archive.
    const rank = (extension: string) => `${JSON_EXTENSION.test(extension) ? 1 : 0}${extension}`
    const sorted = members.toSorted((a, b) => (rank(a.extension) < rank(b.extension) ? -1 : 1))
    for (const [i, member] of sorted.entries()) {
      if (member.extension === sorted[i - 1]?.extension) throw new MalformedError(`${quote(member.path)} is in the archive twice`)
      // Class folders may mix WAV and FLAC files, which must share a column.
      await addMember(sample, folders && AUDIO.isName(member.path) ? { ...member, extension: 'wav' } : member, observer)
    }
    // The path stands in for the class until the paths of all files are known.
    return folders ? sample.set('label', members[0]!.path) : sample
  }
  const [{ offset }, { end }] = [members[0]!, members.at(-1)!]
  return { offset, length: end - offset, samples: [await sampleOrProblem(decode)] }
}

async function addMember(sample: Sample, { extension, path, bytes }: Group['members'][0], observer: Observer | undefined): Promise<void> {
  const stem = extension.slice(0, extension.lastIndexOf('.') + 1)
  const text = (content: Buffer) => decodeName(content).replace(/^\ufeff/, '')
  if (IMAGES.isName(`.${extension}`)) {
    const name = sample.has(`${stem}image`) ? extension : `${stem}image`
    sample.set(name, bytes ?? NO_BYTES)
    observer?.describe(name, { type: 'image' })
  } else if (AUDIO.isName(`.${extension}`)) {
    sample.set(extension, bytes ?? NO_BYTES)
    observer?.describe(extension, { type: 'audio' })
  } else if (bytes === undefined) sample.set(extension, NO_BYTES)
  else if (LABEL_EXTENSION.test(extension)) {
    sample.set(extension, labelOf(text(bytes)))
    if (extension === 'cls') observer?.describe(extension, { role: 'label' })
  } else if (TEXT_EXTENSION.test(extension)) sample.set(extension, text(bytes).replace(/\r?\n$/, ''))
  else if (NPY_EXTENSION.test(extension)) sample.set(extension, await decodeNpy(bytes, quote(path)))
  else if (JSON_EXTENSION.test(extension)) addJson(sample, parseMember(text(bytes), path), extension, stem, observer)
  else sample.set(extension, bytes)
}

function parseMember(text: string, path: string): unknown {
  try {
    return parseJson(text)
  } catch (cause) {
    throw new MalformedError(`${quote(path)} is not valid JSON (${printable((cause as Error).message)})`, { cause })
  }
}

/** Adds a JSON value as the column `name`, or the fields of an object as columns whose names start with `prefix`. */
function addJson(sample: Sample, value: unknown, name: string, prefix: string, observer: Observer | undefined, depth = 0): void {
  if (typeof value === 'object' && value !== null && !Array.isArray(value) && depth < MAX_JSON_DEPTH) {
    for (const [key, inner] of Object.entries(value)) addJson(sample, inner, prefix + key, `${prefix}${key}.`, observer, depth + 1)
    return
  }
  const converted = typeof value === 'boolean' ? Number(value) : typeof value === 'object' && value !== null ? toArray(value) : value
  if (converted === undefined) observer?.count('JSON values that were skipped because they are not numbers, text or arrays of numbers')
  else sample.set(sample.has(name) ? `json.${name}` : name, converted as number | string | NdArray | null)
}

/** Converts nested lists of numbers with equal lengths. */
function toArray(value: unknown): NdArray | undefined {
  const shape: number[] = []
  let level: unknown[] = [value]
  while (Array.isArray(level[0]) && shape.length < MAX_JSON_DEPTH) {
    const { length } = level[0]
    if (!level.every(list => Array.isArray(list) && list.length === length)) return undefined
    shape.push(length)
    level = level.flat()
  }
  return level.every(item => typeof item === 'number') ? { data: narrowed(level), shape } : undefined
}

/** Finds the splits and classes of archives of images or sounds, by the rules for the folder that unpacking them would give. */
function labelByFolder(splits: Shard<TarLayout>[][], listing: Listing, medium: Medium, context: IndexContext): Shard<TarLayout>[][] {
  const origins = new Map<FileEntry, { shard: Shard<TarLayout>; row: number }>()
  const list = (shards: Shard<TarLayout>[]) => {
    const files = shards.flatMap(shard =>
      (shard.labels.get('label') ?? []).map((path, row) => {
        const name = posix.normalize(`/${path}`).slice(1)
        const file = { ...shard.file, name, displayName: `${shard.file.displayName}/${printable(name)}` }
        origins.set(file, { shard, row })
        return file
      })
    )
    // An archive usually wraps its content in one folder.
    for (let top = files[0]?.name.split('/')[0]; files.every(({ name }) => name.startsWith(`${top}/`) && name.split('/').length > 2);) {
      if (top === undefined) break
      for (const file of files) file.name = file.name.slice(top.length + 1)
      top = files[0]!.name.split('/')[0]
    }
    return listMediaFolder(
      { ...listing, kind: 'folder', files: files.sort((a, b) => (a.name < b.name ? -1 : 1)), emptyFolders: [] },
      medium,
      context
    )
  }
  const [first, second] = splits.filter(shards => shards.some(shard => shard.offsets.length > 0)).map(list)
  if (context.split !== 'test') checkTrainingClasses(first!.train)
  const toShards = ({ samples, classes }: MediaList): Shard<TarLayout>[] =>
    [...Map.groupBy(samples, ({ file }) => origins.get(file)!.shard)].map(([shard, own]) => {
      const rows = own.map(({ file, label }) => ({ row: origins.get(file)!.row, label })).sort((a, b) => a.row - b.row)
      const pick = (values: number[]) => rows.map(({ row }) => values[row]!)
      const labels = new Map([['label', rows.map(({ label }) => classes![label]!)]])
      const bytes = Math.ceil((shard.bytes * rows.length) / shard.offsets.length)
      return { ...shard, offsets: pick(shard.offsets), lengths: pick(shard.lengths), slots: pick(shard.slots), labels, bytes }
    })
  return [first!.train, second?.train ?? first!.test].flatMap(found => (found ? [toShards(found)] : []))
}
