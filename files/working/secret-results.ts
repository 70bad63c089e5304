/** Recognizes the secrets among a script's results, also in the archives that it makes of its project. */
import { open } from 'node:fs/promises'
import { MalformedError } from '../../common/index.ts'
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
    const isArchive = entry.type === 'file' && (TAR.test(file) || /\.zip$/i.test(file))
    const isSecret = hasSecretContent(file, entry) || (isArchive && (await packsSecret(file, entry.bytes)))
    if (isSettled || isArchive) this.#known.set(file, { version, isSecret })
    return isSecret
  }
}

function isSecretPath(path: string): boolean {
  return HISTORY.test(path) || path.split('/').some(name => name !== '.git' && isSecretName(name))
}

async function packsSecret(file: string, size: number): Promise<boolean> {
  const { tarFiles, zipFiles } = await import('../../datasets/formats/archives.ts')
  // A file that cannot be read is reported when it is copied.
  const handle = await open(file).catch(() => undefined)
  if (handle === undefined) return false
  const read = async (offset: number, length: number) => (await handle.read(Buffer.alloc(length), 0, length, offset)).buffer
  let candidates = 0
  const matches = (path: string): boolean => isSecretPath(path) || (!SAMPLE.test(path) && candidates++ < MAX_READ_MEMBERS)
  try {
    for await (const member of (TAR.test(file) ? tarFiles : zipFiles)({ size, displayName: file, read }, matches))
      if (isSecretPath(member.path) || (mayHaveKey(member.path, member.size) && isSecretText(await member.read()))) return true
  } catch (error) {
    // The script may still be writing the archive, and PyTorch's checkpoints often end in `.tar`.
    if (!(error instanceof MalformedError)) throw error
  } finally {
    await handle.close()
  }
  return false
}
