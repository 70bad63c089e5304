// The certificate of an HTTPS server: the operator's, or one that the server makes for itself and that clients pin.
import { createPrivateKey, generateKeyPairSync, randomBytes, sign, X509Certificate } from 'node:crypto'
import { existsSync, readFileSync } from 'node:fs'
import { isIP, isIPv4 } from 'node:net'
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
 * @param names - the host names and IP addresses for which a new certificate is valid
 * @throws InvalidParametersError that names the file
 */
export function loadCertificate(
  { cert: certPath, key: keyPath = certPath, create }: TlsOptions,
  names = ['localhost', '127.0.0.1']
): Certificate {
  if (create && !existsSync(certPath))
    withFile(certPath, 'write the certificate', () => writeAtomicallySync(certPath, [selfSigned(names)], { mode: 0o600 }))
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

/** The ASN.1 tags and the encoded object identifiers that a certificate needs (RFC 5280). */
const TAG = { integer: 2, bits: 3, octets: 4, oid: 6, utf8: 12, utcTime: 23, time: 24, sequence: 48, set: 49 }
const FIELD = { version: 0xa0, extensions: 0xa3, dnsName: 0x82, ipAddress: 0x87 }
const OID = { ecdsaWithSha256: '2a8648ce3d040302', commonName: '550403', subjectAltName: '551d11' }

/** Returns a P-256 key and its certificate in PEM format. Clients trust it by its fingerprint, so it does not expire. */
function selfSigned(hostNames: string[]): string {
  const { publicKey, privateKey } = generateKeyPairSync('ec', { namedCurve: 'P-256' })
  const sequence = (...parts: Buffer[]) => der(TAG.sequence, ...parts)
  const oid = (hex: string) => der(TAG.oid, Buffer.from(hex, 'hex'))
  const text = (tag: number, value: string) => der(tag, Buffer.from(value))
  const algorithm = sequence(oid(OID.ecdsaWithSha256))
  const name = sequence(der(TAG.set, sequence(oid(OID.commonName), text(TAG.utf8, 'gradmesh'))))
  const hosts = sequence(...hostNames.map(host => (isIP(host) ? der(FIELD.ipAddress, addressBytes(host)) : text(FIELD.dnsName, host))))
  const content = sequence(
    der(FIELD.version, der(TAG.integer, Buffer.of(2))),
    // The first byte keeps the serial number positive.
    der(TAG.integer, Buffer.of(1), randomBytes(15)),
    algorithm,
    name,
    sequence(text(TAG.utcTime, '200101000000Z'), text(TAG.time, '99991231235959Z')),
    name,
    publicKey.export({ type: 'spki', format: 'der' }),
    der(FIELD.extensions, sequence(sequence(oid(OID.subjectAltName), der(TAG.octets, hosts))))
  )
  const certificate = sequence(content, algorithm, der(TAG.bits, Buffer.of(0), sign('sha256', content, privateKey)))
  return `${new X509Certificate(certificate)}${privateKey.export({ type: 'pkcs8', format: 'pem' })}`
}

function addressBytes(address: string): Buffer {
  if (isIPv4(address)) return Buffer.from(address.split('.').map(Number))
  // A URL has no zone, and writes an embedded IPv4 address in hexadecimal too.
  const halves = new URL(`http://[${address.split('%')[0]}]`).hostname.slice(1, -1).split('::')
  const [head = '', tail = ''] = halves.map(half => half.replace(/(\w+):?/g, (_, group: string) => group.padStart(4, '0')))
  return Buffer.from(head.padEnd(32 - tail.length, '0') + tail, 'hex')
}

/** Encodes one DER value of less than 64 KiB. */
function der(tag: number, ...parts: Buffer[]): Buffer {
  const { length } = Buffer.concat(parts)
  const size = length < 0x80 ? [length] : length < 0x100 ? [0x81, length] : [0x82, length >> 8, length & 0xff]
  return Buffer.concat([Buffer.of(tag, ...size), ...parts])
}
