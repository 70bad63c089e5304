/** Recognizes the secrets among a script's results, also in the archives that it makes of its project. */
import { open } from 'node:fs/promises'
import { MalformedError } from '../../common/index.ts'
import type { ArchiveMember } from '../../datasets/formats/archives.ts'
import { type Entry, hasSecretContent, isSecretName } from '../projects/index.ts'
import { isSecretText, mayHaveKey } from '../projects/secret-files.ts'
import { COARSE_TIME_MS } from '../projects/status.ts'

const TAR = /\.(tar(\.(gz|bz2|xz|zst))?|t(gz|bz2|xz))$/i
/** Reading each of these would take long in a dataset. */
const SAMPLE = /\.(jpe?g|png|webp|wav|flac|mp3|npy|npz|pt|cls)$/i
/** The repository that a machine without the user's gets has none of these. */
const HISTORY = /(^|\/)\.git\/(config$|objects\/)/
const MAX_READ_MEMBERS = 10_000

export class SecretResults {
  /** The answer for each file with its size and time, so that only new versions are read. */
  readonly #known = new Map<string, { version: string; isSecret: boolean }>()

  async has(file: string, entry: Entry): Promise<boolean> {
    const version = `${entry.bytes} ${entry.modified}`
    const known = this.#known.get(file)
    if (known?.version === version) return known.isSecret
    const isSettled = entry.type === 'file' && Date.now() - entry.modified > COARSE_TIME_MS
    const isPacked = entry.type === 'file' && isArchive(file)
    const isSecret = hasSecretContent(file, entry) || (isPacked && (await packsSecret(file, entry.bytes)))
    if (isSettled || isPacked) this.#known.set(file, { version, isSecret })
    return isSecret
  }
}

function isSecretPath(path: string): boolean {
  return HISTORY.test(path) || path.split('/').some(name => name !== '.git' && isSecretName(name))
}

async function packsSecret(file: string, size: number): Promise<boolean> {
  let candidates = 0
  const matches = (path: string): boolean => isSecretPath(path) || (!SAMPLE.test(path) && candidates++ < MAX_READ_MEMBERS)
  for await (const member of membersOf(file, size, matches)) {
    if (isSecretPath(member.path)) return true
    if (mayHaveKey(member.path, member.size) && isSecretText((await member.read().catch(unlessMalformed)) ?? Buffer.of())) return true
  }
  return false
}

export function isArchive(file: string): boolean {
  return TAR.test(file) || /\.zip$/i.test(file)
}

/** Yields the files in an archive, as far as it can be read. Any other file has none. */
export async function* membersOf(file: string, size: number, matches: (path: string) => boolean): AsyncGenerator<ArchiveMember> {
  if (!isArchive(file)) return
  const { tarFiles, zipFiles } = await import('../../datasets/formats/archives.ts')
  // A file that cannot be read is reported when it is copied.
  const handle = await open(file).catch(() => undefined)
  if (handle === undefined) return
  const read = async (offset: number, length: number) => (await handle.read(Buffer.alloc(length), 0, length, offset)).buffer
  try {
    yield* (TAR.test(file) ? tarFiles : zipFiles)({ size, displayName: file, read }, matches)
  } catch (error) {
    unlessMalformed(error)
  } finally {
    await handle.close()
  }
}

/** The script may still be writing an archive, and PyTorch's checkpoints often end in `.tar`. */
function unlessMalformed(error: unknown): undefined {
  if (!(error instanceof MalformedError)) throw error
}
