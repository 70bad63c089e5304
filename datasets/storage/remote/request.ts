import http, { type IncomingMessage } from 'node:http'
import https from 'node:https'
import type { Readable } from 'node:stream'
import { InvalidParametersError, TooLargeError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import { chunksOf, IDLE_TIMEOUT_MS } from './store.ts'

const MAX_REDIRECTS = 10
/** The limit for a listing or an error page, which is read into memory. */
const MAX_TEXT_BYTES = 256 * 2 ** 20

export interface RequestOptions {
  method?: string
  headers?: Record<string, string>
  body?: Readable
  signal: AbortSignal
}

/** Sends one HTTP request. Unlike `fetch`, it leaves a compressed body as it is, so that byte offsets stay correct. */
export function send(url: URL, { method = 'GET', headers, body, signal }: RequestOptions): Promise<IncomingMessage> {
  return new Promise((resolve, reject) => {
    const request = (url.protocol === 'https:' ? https : http).request(
      url,
      { method, signal, timeout: IDLE_TIMEOUT_MS, headers: { 'user-agent': 'gradmesh', 'accept-encoding': 'identity', ...headers } },
      resolve
    )
    request.on('error', reject).on('timeout', () => request.destroy(new Error(`no reply came for ${IDLE_TIMEOUT_MS / 1000} s`)))
    if (body === undefined) request.end()
    else body.on('error', error => request.destroy(error)).pipe(request.on('close', () => body.destroy()))
  })
}

/**
 * Returns where a response redirects to, or undefined if it is not a redirect. The result may contain a signature or a token, so only its
 * origin may appear in a message.
 *
 * @throws InvalidParametersError if the redirect leaves HTTP, or leaves HTTPS for plain HTTP
 */
export function redirectOf(response: IncomingMessage, from: URL): URL | undefined {
  const { location } = response.headers
  if (location === undefined || ![301, 302, 303, 307, 308].includes(response.statusCode ?? 0)) return undefined
  response.resume()
  const to = URL.parse(location, from.href)
  if (to?.protocol === 'https:' || (to?.protocol === 'http:' && from.protocol === 'http:')) return to
  throw new InvalidParametersError(`${from.origin} redirects to an insecure or invalid address; use the address of the file itself`)
}

/**
 * Sends a GET request and follows redirects.
 *
 * @param headersFor - returns the headers for each address, and throws if the address is not allowed
 */
export async function get(
  first: URL,
  headersFor: (url: URL) => Record<string, string>,
  signal: AbortSignal
): Promise<{ response: IncomingMessage; url: URL }> {
  for (let url = first, redirects = 0; redirects <= MAX_REDIRECTS; redirects++) {
    const response = await send(url, { headers: headersFor(url), signal })
    const next = redirectOf(response, url)
    if (next === undefined) return { response, url }
    url = next
  }
  throw new InvalidParametersError(
    `'${printable(first.origin + first.pathname)}' redirects more than ${MAX_REDIRECTS} times; check the URL`
  )
}

export async function textOf(response: IncomingMessage, url: string): Promise<string> {
  const chunks: Buffer[] = []
  let size = 0
  for await (const chunk of chunksOf(response)) {
    size += chunk.length
    if (size > MAX_TEXT_BYTES) throw new TooLargeError(`the listing of '${printable(url)}' exceeds 256 MiB; split the folder`)
    chunks.push(chunk)
  }
  return Buffer.concat(chunks).toString()
}

/** @throws InvalidParametersError if `text` is not a valid URL */
export function parseUrl(text: string, displayName = text): URL {
  const url = URL.parse(text)
  if (url === null) throw new InvalidParametersError(`'${printable(displayName)}' is not a valid URL; check its host and port`)
  return url
}
