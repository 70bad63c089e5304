/** Recognizes the files and folders that hold secrets. They travel neither with a project nor with `--share`. */
import { existsSync, readFileSync } from 'node:fs'
import { basename, dirname, join } from 'node:path'
import { decodeText, hasInvite, hasPrivateKey, isToken } from '../../common/index.ts'
import { holdsSecrets } from '../../datasets/storage/shared/index.ts'
import { ifReachable } from './listing.ts'

export const ENV_FILE = /^(\.env(\..*)?|.+\.env|\.envrc)$/
const SECRET_NAMES = [
  ENV_FILE,
  /^\.(ssh|gnupg|aws|azure|kube|docker|kaggle)$/,
  /^([._]netrc|\.(git-credentials|npmrc|pypirc|pgpass|my\.cnf|s3cfg|boto|vault-token|databrickscfg))$/,
  /^(kaggle\.json|rclone\.conf|application_default_credentials\.json|.+\.(p12|pfx|jks|keytab))$/,
  /^(\.?secrets\.(toml|ya?ml|json)|client_secrets?(_.+)?\.json)$/,
  // A repository has the history, and its settings may have a token.
  /^\.git$/
]
/** A larger file is not searched for a key. */
const MAX_KEY_FILE_BYTES = 64_000

export function isSecretName(name: string): boolean {
  return SECRET_NAMES.some(pattern => pattern.test(name))
}

/** Whether a folder holds gradmesh's secrets, or a file is a token or has a private key or an invite. */
export function hasSecretContent(path: string, { type, bytes }: { type: string; bytes: number }): boolean {
  if (type !== 'file') return type === 'folder' && holdsSecrets(path)
  if (isHubToken(path)) return true
  // A file that cannot be read is reported when it is copied.
  return mayHaveKey(path, bytes) && ifReachable(() => isSecretText(readFileSync(path))) === true
}

/** A job cannot run without its code, so that is exempt. */
export function mayHaveKey(path: string, bytes: number): boolean {
  return bytes <= MAX_KEY_FILE_BYTES && !path.endsWith('.py')
}

export function isSecretText(content: Uint8Array): boolean {
  const text = decodeText(content)
  return isToken(text.trim()) || hasPrivateKey(text) || hasInvite(text)
}

/** Hugging Face keeps its tokens next to its cache. */
function isHubToken(path: string): boolean {
  if (!['token', 'stored_tokens'].includes(basename(path))) return false
  const folder = dirname(path)
  return folder.endsWith('huggingface') || ['hub', 'stored_tokens'].some(other => existsSync(join(folder, other)))
}
