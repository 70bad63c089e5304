import { hkdfSync, randomBytes } from 'node:crypto'
import { readFileSync, rmSync, statSync, writeFileSync } from 'node:fs'
import { AdmissionError, InvalidParametersError } from '../../common/index.ts'
import { type Identity, identityFromSeed } from '../identity/index.ts'
import { checkVersion, MAX_CHAIN_BYTES } from './certificate.ts'

/** Version 1 has the secret of a founding key. Version 2 has the secret of a later key, and that key's certificate. */
const KEY_FILE = /^gradmesh-key-(?:1:(.+)|2:([\w-]+):([\w-]+))$/
const MAX_FILE_BYTES = 2 * MAX_CHAIN_BYTES

/** The key in a key file. */
export interface SharedKey extends Identity {
  /** The chain that makes it a key of an existing mesh. A founding key needs none. */
  certificate?: Uint8Array
}

/** Returns the contents of a new shared key file. All nodes that have the file belong to the same mesh. */
export function newKey(): string {
  return `gradmesh-key-1:${randomBytes(32).toString('base64url')}\n`
}

/** Writes a new key to `path`, mode 0600. @throws InvalidParametersError when the file exists or cannot be written */
export function writeKeyFile(path: string): void {
  write(path, newKey(), 'wx')
}

/**
 * Writes a new key for an existing mesh to `path`, mode 0600.
 *
 * @param certify - returns the certificate for the key's peer id. It is called only once the file has been created.
 * @throws InvalidParametersError when the file exists or cannot be written
 */
export async function writeCertifiedKeyFile(path: string, certify: (key: string) => Promise<Uint8Array>): Promise<void> {
  const secret = randomBytes(32)
  write(path, '\n', 'wx')
  try {
    const certificate = Buffer.from(await certify(keyOf(secret).peer))
    write(path, `gradmesh-key-2:${secret.toString('base64url')}:${certificate.toString('base64url')}\n`, 'w')
  } catch (error) {
    rmSync(path, { force: true })
    throw error
  }
}

function write(path: string, content: string, flag: 'w' | 'wx'): void {
  try {
    writeFileSync(path, content, { mode: 0o600, flag, flush: true })
  } catch (error) {
    const exists = (error as NodeJS.ErrnoException).code === 'EEXIST'
    throw new InvalidParametersError(
      exists
        ? `${path} already exists; a key file is never overwritten`
        : `the key file ${path} cannot be written: ${(error as Error).message}`
    )
  }
}

/**
 * Derives the key from the key file at `path`. The same file gives the same key on every node.
 *
 * @throws InvalidParametersError when it cannot be read
 * @throws AdmissionError when it is not a key file
 */
export function readKeyFile(path: string): SharedKey {
  const notAKeyFile = (): AdmissionError => new AdmissionError(`${path} is not a key file; make one with 'mesh key new'`)
  let text: string
  try {
    // A wrong path should not be read into memory.
    if (statSync(path).size > MAX_FILE_BYTES) throw notAKeyFile()
    text = readFileSync(path, 'utf8').trim()
  } catch (error) {
    if (error instanceof AdmissionError) throw error
    throw new InvalidParametersError(`the key file ${path} cannot be read: ${(error as Error).message}`)
  }
  const version = /^gradmesh-key-(\d+):/.exec(text)?.[1]
  if (version !== undefined) checkVersion(`the key file ${path}`, Number(version), 2)
  const [, founding, later, certificate] = KEY_FILE.exec(text.replace(/\s/g, '')) ?? []
  const secret = Buffer.from(founding ?? later ?? '', 'base64url')
  if (secret.byteLength !== 32) throw notAKeyFile()
  return { ...keyOf(secret), ...(certificate !== undefined && { certificate: Buffer.from(certificate, 'base64url') }) }
}

function keyOf(secret: Uint8Array): Identity {
  return identityFromSeed(new Uint8Array(hkdfSync('sha256', secret, new Uint8Array(), 'gradmesh founding key', 32)))
}
