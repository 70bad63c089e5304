// The addresses and tokens that `mesh login` has stored.
import { readFileSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import { checkFormatVersion, InvalidParametersError, MalformedError } from '../../common/index.ts'
import { makeFolder } from '../../mesh/state/index.ts'
import { writeAtomicallySync } from '../../system/disk/index.ts'
import { parseFingerprint } from '../../web/client/index.ts'

const FORMAT_VERSION = 1

export interface Login {
  /** It has no slash at its end. */
  url: string
  token: string
  /** The fingerprint of the server's certificate, unless a certificate authority vouches for that. */
  fingerprint?: string | undefined
}

export function isUrl(node: string): boolean {
  return /^https?:\/\//i.test(node)
}

/** Returns the form in which a server's address is stored. @throws InvalidParametersError */
export function serverUrl(text: string): string {
  const url = isUrl(text) ? URL.parse(text) : null
  if (url === null) throw new InvalidParametersError("the node's address must be a URL such as https://gpu1.example.org:8470")
  return url.origin + url.pathname.replace(/\/+$/, '')
}

/** @throws InvalidParametersError */
export function checkedToken(token: string): string {
  if (/^[\x21-\x7e]+$/.test(token.trim())) return token.trim()
  throw new InvalidParametersError('the token is empty or contains spaces; copy it again from the output of mesh token create')
}

/** Data roots recognize the folder by this file, and keep jobs out of it. @param base - the folder of this user's state folders */
export function loginsPath(base: string): string {
  return join(base, 'logins', 'mesh-logins.json')
}

/** Returns the logins, the latest first. @throws MalformedError */
export function readLogins(base: string): Login[] {
  const path = loginsPath(base)
  let stored: { format?: unknown; logins: Login[] }
  try {
    stored = JSON.parse(readFileSync(path, 'utf8'))
    if (!stored.logins.every(({ url, token }) => isUrl(url) && typeof token === 'string')) throw new TypeError('a login is incomplete')
  } catch (cause) {
    // A home folder that is missing or closed to this user has no logins.
    if (['ENOENT', 'ENOTDIR', 'EACCES'].includes((cause as NodeJS.ErrnoException).code ?? '')) return []
    throw new MalformedError(`${path} cannot be read; delete it, and run mesh login again`, { cause })
  }
  checkFormatVersion(path, stored.format, FORMAT_VERSION)
  return stored.logins
}

export function writeLogins(base: string, logins: Login[]): void {
  const path = loginsPath(base)
  if (logins.length === 0) {
    rmSync(path, { force: true })
    return
  }
  makeFolder(join(path, '..'), 0o700)
  writeAtomicallySync(path, [`${JSON.stringify({ format: FORMAT_VERSION, logins }, null, 2)}\n`], { mode: 0o600 })
}

/** Returns how to reach a server. The environment takes precedence over a stored login. @throws InvalidParametersError if neither has a token */
export function loginFor(base: string, address: string, env: NodeJS.ProcessEnv = process.env): Login {
  const url = serverUrl(address)
  const stored = readLogins(base).find(login => login.url === url)
  const token = env['GRADMESH_TOKEN'] || stored?.token
  if (token === undefined) throw new InvalidParametersError(`there is no token for ${url}; run mesh login ${url}, or set GRADMESH_TOKEN`)
  const pinned = env['GRADMESH_FINGERPRINT']
  return { url, token: checkedToken(token), fingerprint: pinned ? parseFingerprint('GRADMESH_FINGERPRINT', pinned) : stored?.fingerprint }
}
