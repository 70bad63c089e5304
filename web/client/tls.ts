// Connects to an HTTPS server. Its certificate is checked before the request, and with it the token, is sent.
import { once } from 'node:events'
import { isIP } from 'node:net'
import type { TLSSocket } from 'node:tls'
import { AdmissionError, InvalidParametersError } from '../../common/index.ts'

const HANDSHAKE_TIMEOUT_MS = 15_000

/** Returns a fingerprint in upper case with colons. @throws InvalidParametersError */
export function parseFingerprint(what: string, text: string): string {
  const digits = text.trim().replaceAll(':', '').toUpperCase()
  if (/^[0-9A-F]{64}$/.test(digits)) return digits.replace(/..(?!$)/g, '$&:')
  throw new InvalidParametersError(`${what} must be the SHA-256 fingerprint that the node prints at its start, not '${text.slice(0, 120)}'`)
}

/**
 * @param pinned - the fingerprint that the certificate must have; without one, a certificate authority must vouch for it
 * @throws AdmissionError if the certificate is not trusted, or the socket's error
 */
export async function connectTls(url: URL, pinned: string | undefined, signal: AbortSignal | undefined): Promise<TLSSocket> {
  const { connect } = await import('node:tls')
  const host = url.hostname.replace(/^\[|\]$/g, '')
  // The certificate is judged below, where the error can show its fingerprint.
  const socket = connect({ host, port: Number(url.port || 443), servername: isIP(host) ? undefined : host, rejectUnauthorized: false })
  socket.setTimeout(HANDSHAKE_TIMEOUT_MS, () => socket.destroy(new Error(`no answer within ${HANDSHAKE_TIMEOUT_MS} ms`)))
  try {
    await once(socket, 'secureConnect', { signal })
    socket.setTimeout(0).removeAllListeners('timeout')
    const found = socket.getPeerCertificate().fingerprint256
    if (pinned === undefined ? socket.authorized : found === pinned) return socket
    const problem = pinned === undefined ? `is not trusted (${socket.authorizationError})` : 'is not the pinned one'
    throw new AdmissionError(
      `the certificate of ${url.origin} ${problem}; if the node's operator confirms its fingerprint, run mesh login ${url.origin} --fingerprint ${found}`
    )
  } catch (error) {
    socket.destroy()
    throw error
  }
}
