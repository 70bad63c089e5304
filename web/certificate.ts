// The certificate of an HTTPS server: the operator's, or one that the server makes for itself and that clients pin.
import { createPrivateKey, X509Certificate } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { isIP } from 'node:net'
import { InvalidParametersError } from '../common/index.ts'
import { writeAtomicallySync } from '../system/disk/index.ts'

/** The paths of a certificate and its private key in PEM format. */
export interface TlsOptions {
  /** The certificate, followed by any intermediate ones. */
  cert: string
  /** @default the same file as `cert` */
  key?: string | undefined
  /** If `cert` does not exist, writes a self-signed certificate and its key to it. @default false */
  create?: boolean
}

export interface Certificate {
  cert: string
  key: string
  /** The SHA-256 hash of the certificate, in the form that browsers and OpenSSL show. */
  fingerprint: string
}

/**
 * Writes a P-256 key and its certificate to one file. Clients trust it by its fingerprint, so it does not expire.
 *
 * @param names - the host names and IP addresses for which it is valid
 * @throws InvalidParametersError that names the file
 */
export async function createCertificate(path: string, names: string[]): Promise<void> {
  const { generate } = await import('selfsigned')
  // A URL has no zone, and writes an embedded IPv4 address in hexadecimal too, as the library needs.
  const plain = (ip: string) => (isIP(ip) === 4 ? ip : new URL(`http://[${ip.split('%')[0]}]`).hostname.slice(1, -1))
  const altNames = names.map(name => (isIP(name) ? { type: 7 as const, ip: plain(name) } : { type: 2 as const, value: name }))
  const made = await generate([{ name: 'commonName', value: 'gradmesh' }], {
    keyType: 'ec',
    algorithm: 'sha256',
    notBeforeDate: new Date('2020-01-01T00:00:00Z'),
    notAfterDate: new Date('9999-12-31T23:59:59Z'),
    extensions: [{ name: 'subjectAltName', altNames }]
  })
  withFile(path, 'write the certificate', () => writeAtomicallySync(path, [`${made.cert}\n${made.private}`], { mode: 0o600 }))
}

/** @throws InvalidParametersError that names the file */
export function loadCertificate({ cert: certPath, key: keyPath = certPath }: TlsOptions): Certificate {
  const cert = withFile(certPath, 'read the certificate', () => readFileSync(certPath, 'utf8'))
  const key = withFile(keyPath, 'read the private key', () => readFileSync(keyPath, 'utf8'))
  const parsed = withFile(certPath, 'find a certificate in PEM format in', () => new X509Certificate(cert))
  const privateKey = withFile(keyPath, 'find an unencrypted private key in PEM format in', () => createPrivateKey(key))
  if (!parsed.checkPrivateKey(privateKey))
    throw new InvalidParametersError(`the key in ${keyPath} does not belong to the first certificate in ${certPath}; check both paths`)
  return { cert, key, fingerprint: parsed.fingerprint256 }
}

function withFile<T>(path: string, action: string, use: () => T): T {
  try {
    return use()
  } catch (cause) {
    const { syscall, code } = cause as NodeJS.ErrnoException
    throw new InvalidParametersError(`cannot ${action} ${path}${syscall === undefined ? '' : ` (${code})`}; check the path`, { cause })
  }
}
