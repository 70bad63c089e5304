import { createHash } from 'node:crypto'
import path from 'node:path'
import { InvalidParametersError, MalformedError, NotFoundError, TooLargeError } from '../../common/index.ts'
import { createPace, type Pace } from '../pace.ts'
import { checkId } from '../splits.ts'
import { findFolder, openFirst, type SourceFile } from '../storage/files.ts'
import type { BasicDataset, BasicSplit, OpenOptions } from '../types.ts'
import { type DatasetUri, formatUri } from '../uri.ts'

/** The number of characters per sample if the URI does not specify it. */
export const DEFAULT_LENGTH = 64
export const LENGTHS = { min: 2, max: 4096 }
/** The size limit for a text file. */
const MAX_BYTES = 256 * 1024 * 1024
/** The maximum number of distinct characters in a text. */
const MAX_VOCABULARY = 65_535
const CHUNK = 256 * 1024
/** The last 1 / TEST_PART of a text is the test split. */
const TEST_PART = 10

/** Cuts a token sequence into consecutive, non-overlapping samples of `length` tokens. The label of each token is the next token. */
export function windows(tokens: Uint16Array, length: number): BasicSplit {
  const count = Math.max(0, Math.floor((tokens.length - 1) / length))
  return tokenSplit(count, length, (id, into) => {
    into.set(tokens.subarray(id * length, (id + 1) * length + 1))
  })
}

/**
 * Creates a split of token sequences.
 *
 * @param write - writes the `length` + 1 tokens of a sample; the last token is used only as a label
 */
export function tokenSplit(count: number, length: number, write: (id: number, into: Uint16Array) => void): BasicSplit {
  const sample = new Uint16Array(length + 1)
  return {
    count,
    read(ids, into, labels) {
      const n = ids.length * length
      if (into.length < n || labels.length < n) {
        throw new InvalidParametersError(
          `${ids.length} samples of ${length} tokens need space for ${n} floats and labels; ` +
            `the buffers hold ${into.length} and ${labels.length}`
        )
      }
      for (let i = 0; i < ids.length; i++) {
        write(checkId(ids[i]!, count), sample)
        for (let k = 0; k < length; k++) {
          into[i * length + k] = sample[k]!
          labels[i * length + k] = sample[k + 1]!
        }
      }
    }
  }
}

/**
 * Opens a UTF-8 text file for next-character prediction. The classes are its distinct characters in code point order, and the last tenth of
 * the text is the test split.
 *
 * @throws NotFoundError, InvalidParametersError, MalformedError or TooLargeError, with the file name
 */
export async function openText(uri: DatasetUri, options: OpenOptions): Promise<BasicDataset> {
  const given = uri.path!
  const length = uri.parameters.get('length') ?? DEFAULT_LENGTH
  const name = path.basename(given)
  const folder = await findFolder(path.dirname(given), options.dataRoots, name)
  const file = await openFirst(folder, [name])
  if (file === undefined) throw new NotFoundError(`there is no file '${name}' in '${folder.displayName}'; check the path`)
  try {
    const { tokens, vocabulary, digest } = await readText(file, length, options)
    const cut = tokens.length - Math.max(Math.floor(tokens.length / TEST_PART), Math.min(length + 1, tokens.length))
    const train = windows(tokens.subarray(0, cut), length)
    const test = windows(tokens.subarray(cut), length)
    if (train.count === 0 || test.count === 0) {
      throw new MalformedError(
        `${file.displayName} has ${tokens.length} characters, too few for samples of ${length}; make ?length= smaller`
      )
    }
    if (vocabulary < 2) throw new MalformedError(`${file.displayName} contains only one distinct character; there is nothing to learn`)
    const shape = [length]
    return {
      uri: formatUri({ ...uri, parameters: new Map([['length', length]]) }),
      shape,
      classes: vocabulary,
      positions: length,
      train,
      test,
      fingerprint: { count: train.count, testCount: test.count, shape, classes: vocabulary, positions: length, digest }
    }
  } finally {
    await file.handle.close()
  }
}

async function readText(
  file: SourceFile,
  length: number,
  { signal, onProgress }: OpenOptions
): Promise<{ tokens: Uint16Array; vocabulary: number; digest: string }> {
  if (file.size > MAX_BYTES)
    throw new TooLargeError(`${file.displayName} has ${file.size} bytes; the limit for a text file is ${MAX_BYTES}`)
  const pace = createPace(`reading ${file.displayName}`, signal)
  const hash = createHash('sha256').update(`text 1 ${length};`)
  const decoder = new TextDecoder('utf-8', { fatal: true })
  const tokens = new Uint16Array(file.size)
  const seen = new Map<string, number>()
  let count = 0
  let read = 0
  const take = (text: string) => {
    for (const character of text) {
      let token = seen.get(character)
      if (token === undefined) {
        token = seen.size
        if (token === MAX_VOCABULARY) throw new TooLargeError(`${file.displayName} has more than ${MAX_VOCABULARY} different characters`)
        seen.set(character, token)
      }
      tokens[count++] = token
    }
  }
  const buffer = new Uint8Array(CHUNK)
  while (read < file.size) {
    const { bytesRead } = await file.handle.read(buffer, 0, Math.min(CHUNK, file.size - read), read)
    if (bytesRead === 0) throw new MalformedError(`${file.displayName} ended while it was read, after ${read} bytes`)
    const chunk = buffer.subarray(0, bytesRead)
    hash.update(chunk)
    take(decode(decoder, chunk, true, file, read))
    read += bytesRead
    onProgress?.(read, file.size)
    if (pace.due()) await pace.rest()
  }
  take(decode(decoder, undefined, false, file, read))
  const kept = tokens.subarray(0, count)
  await sortVocabulary(kept, seen, pace)
  return { tokens: kept, vocabulary: seen.size, digest: hash.digest('hex') }
}

function decode(
  decoder: InstanceType<typeof TextDecoder>,
  chunk: Uint8Array | undefined,
  stream: boolean,
  file: SourceFile,
  at: number
): string {
  try {
    return decoder.decode(chunk, { stream })
  } catch (error) {
    throw new MalformedError(`${file.displayName}: not UTF-8 at or after byte ${at}; convert it`, { cause: error })
  }
}

/** Renumbers the tokens in code point order. */
async function sortVocabulary(tokens: Uint16Array, seen: Map<string, number>, pace: Pace): Promise<void> {
  const order = [...seen.keys()].sort((a, b) => a.codePointAt(0)! - b.codePointAt(0)!)
  const rank = new Uint16Array(order.length)
  order.forEach((character, i) => {
    rank[seen.get(character)!] = i
  })
  for (let start = 0; start < tokens.length; start += CHUNK) {
    const end = Math.min(tokens.length, start + CHUNK)
    for (let i = start; i < end; i++) tokens[i] = rank[tokens[i]!]!
    if (pace.due()) await pace.rest()
  }
}
