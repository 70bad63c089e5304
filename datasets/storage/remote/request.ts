import http, { type IncomingMessage } from 'node:http'
import https from 'node:https'
import type { Readable } from 'node:stream'
import { GradmeshError, InvalidParametersError, orAborted, TooLargeError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import { routeTo } from './proxy.ts'
import { chunksOf, IDLE_TIMEOUT_MS, isTransient } from './store.ts'

const MAX_REDIRECTS = 10
/** The limit for a listing or an error page, which is read into memory. */
const MAX_TEXT_BYTES = 256 * 2 ** 20

export interface RequestOptions {
  method?: string
  headers?: Record<string, string>
  body?: Readable
  signal: AbortSignal
}

/**
 * Sends one HTTP request, through a proxy if the environment names one. Unlike `fetch`, it leaves a compressed body as it is, so that byte
 * offsets stay correct.
 */
export async function send(url: URL, { method = 'GET', headers, body, signal }: RequestOptions): Promise<IncomingMessage> {
  const route = await routeTo(url)
  const allHeaders = { 'user-agent': 'gradmesh', 'accept-encoding': 'identity', ...headers }
  const options = { method, signal, timeout: IDLE_TIMEOUT_MS, headers: allHeaders, agent: route?.agent }
  const request = (url.protocol === 'https:' ? https : http).request(url, options)
  const { promise, resolve, reject } = Promise.withResolvers<IncomingMessage>()
  const fail = (error: Error) => {
    reject(error)
    request.destroy(error)
  }
  const timeOut = () => fail(new Error(`no reply came for ${IDLE_TIMEOUT_MS / 1000} s`))
  request.on('response', resolve).on('error', reject).on('timeout', timeOut)
  if (body === undefined) request.end()
  else body.on('error', fail).pipe(request.on('close', () => body.destroy()))
  if (route === undefined) return await promise

  const refuse = (status: number) => {
    const advice = status === 407 ? 'name it as http://USER:PASSWORD@HOST:PORT' : `if no proxy is needed, add ${url.hostname} to NO_PROXY`
    const refusal = `${route.description} refuses ${url.origin} with HTTP status ${status}; ${advice}`
    fail(isTransient(status) ? new Error(`HTTP status ${status}`) : new InvalidParametersError(refusal))
  }
  request.on('proxyConnect', ({ statusCode }) => statusCode && statusCode !== 200 && refuse(statusCode))
  request.prependListener('response', ({ statusCode }) => statusCode === 407 && refuse(statusCode))
  // Until the proxy has answered, the request has no socket, so its own timeout and signal have no effect.
  const timer = setTimeout(timeOut, IDLE_TIMEOUT_MS)
  request.once('socket', () => clearTimeout(timer))
  try {
    return await orAborted(promise, `the request to ${url.origin}`, signal)
  } catch (error) {
    if (error instanceof Error && !(error instanceof GradmeshError)) error.message += `, through ${route.description}`
    throw error
  } finally {
    clearTimeout(timer)
  }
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
