// Finds the files of a text format in a listing, also if they are compressed or inside ZIP archives.
import { InvalidParametersError, MalformedError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import type { FileEntry, Listing, Storage } from '../../storage/types.ts'
import { storedSource } from '../byte-source.ts'
import { hasZipMagic, listZip, type Member } from '../compression/zip.ts'
import { isAuxiliary, splitFiles } from '../split-files.ts'
import type { IndexContext } from '../types.ts'
import { listNames, quote } from './common.ts'

/** A file, or a member of an archive. A member has its own `name` and `displayName`, and the `url` and `size` of its archive. */
export interface TextEntry extends FileEntry {
  inside?: { archive: FileEntry; member: Member }
}

type Matches = (file: FileEntry) => boolean

const isZip: Matches = file => /\.zip$/i.test(file.name)

/** Extends a test of names to the codecs other than gzip. */
function packed(matches: Matches): Matches {
  return file => matches({ ...file, name: file.name.replace(/\.(zstd?|bz2|xz)$/i, '') })
}

async function membersOf(archive: FileEntry, storage: Storage, signal?: AbortSignal): Promise<TextEntry[]> {
  const members = await listZip(storedSource(storage, archive, signal), 'ZIP', path => !/(^|\/)\.[^/.]/.test(path))
  return members
    .map(member => ({
      ...archive,
      name: member.name,
      displayName: `${archive.displayName}/${printable(member.name)}`,
      inside: { archive, member }
    }))
    .sort((a, b) => (a.name < b.name ? -1 : 1))
}

/** Returns whether most of the listed files are compressed files or archives of a format. */
export async function holdsPacked({ files }: Listing, matches: Matches, storage: Storage): Promise<boolean> {
  const candidates = files.filter(file => !isAuxiliary(file))
  const isMost = (some: FileEntry[]) => 2 * some.length > candidates.length
  if (isMost(candidates.filter(packed(matches)))) return true
  const archives = candidates.filter(isZip)
  if (!isMost(archives)) return false
  const members = (await membersOf(archives[0], storage)).filter(member => !isAuxiliary(member))
  // An archive of images often has a table of labels too.
  return members.some(matches) && 4 * members.filter(matches).length >= members.length
}

/**
 * Selects the files of a format and divides them into splits. An archive is read like a folder. Compressed copies and archives often lie
 * beside what was unpacked from them, so they are used only if there is nothing else.
 *
 * @param kinds - tests for the names of the format's files; the first that any file passes selects the files
 */
export async function splitTextFiles(
  listing: Listing,
  kinds: Matches[],
  context: IndexContext
): Promise<{ train: TextEntry[]; test?: TextEntry[] }> {
  const { storage, signal } = context
  const choose = (files: FileEntry[], tests: Matches[]) => tests.find(matches => files.some(matches)) ?? (() => true)
  const [first] = listing.files
  const matches = choose(listing.files, [...kinds, ...kinds.map(packed), isZip])
  const isArchive = listing.kind === 'file' && hasZipMagic(await storage.read(first, 0, Math.min(4, first.size), { signal }))
  if (matches !== isZip && !isArchive) return splitFiles(listing, matches, context)

  const files: TextEntry[] = []
  for (const file of listing.files) {
    const members = isArchive || isZip(file) ? await membersOf(file, storage, signal) : [file]
    if (members.some(({ name }) => name === '[Content_Types].xml'))
      throw new MalformedError(`${file.displayName}: the file is a workbook or another Office file, not text; end its name in .xlsx`)
    // The name of an archive, such as train.zip, can name the split of its members.
    for (const member of members) files.push(isArchive || member === file ? member : { ...member, name: `${file.name}/${member.name}` })
  }
  const named = context.options.all('member')
  const pathOf = (file: TextEntry) => file.inside?.member.name ?? file.name
  const unknown = named.find(name => !files.some(file => pathOf(file) === name))
  if (unknown !== undefined) {
    const known = listNames('member', files.map(pathOf).map(quote))
    throw new InvalidParametersError(`'${listing.displayName}' has no member ${quote(unknown)}; it has ${known}`)
  }
  const chosen = named.length > 0 ? files.filter(file => named.includes(pathOf(file))) : files
  const splits = splitFiles({ ...listing, kind: 'folder', files: chosen }, named.length > 0 ? () => true : choose(chosen, kinds), context)
  if (isArchive && named.length === 0 && splits.train.length > 1) {
    const members = listNames('member', splits.train.map(pathOf).map(quote))
    context.note(`${listing.displayName}: joined ${members}; --data-option member=NAME chooses among them`)
  }
  return splits
}

/** Returns the stored file that holds an entry, under the name that messages use for the entry. */
export function storedFile({ inside, ...file }: TextEntry): FileEntry {
  return inside ? { ...inside.archive, displayName: file.displayName } : file
}
