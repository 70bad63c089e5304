import { readFileSync } from 'node:fs'
import { type ClientRequest, type IncomingMessage, request } from 'node:http'
import type { Socket } from 'node:net'
import { dirname } from 'node:path'
import { Readable } from 'node:stream'
import { setTimeout as sleep } from 'node:timers/promises'
import { urlToHttpOptions } from 'node:url'
import { AbortedError, AdmissionError, MalformedError, OutcomeUnknownError, UnreachableError } from '../../common/index.ts'
import type { Caller } from '../../node/service-types.ts'
import { API, CALLER_HEADER, END_RECORD_HEADER, tokenPath } from '../protocol.ts'
import { bodyOf, chunksOf, errorOf, parseAnswer, recordsOf } from './responses.ts'
import { connectTls } from './tls.ts'

const RECHECK_TIMEOUT_MS = 5000
/** A download is given up after this many attempts in a row that bring no data. */
const RESUME_ATTEMPTS = 4
const RESUME_DELAY_MS = 250

export interface Call {
  method: 'GET' | 'POST'
  path: string
  /** A Uint8Array is sent unchanged, and any other value as JSON. */
  body?: unknown
  /** A body of any size, instead of `body`. */
  stream?: AsyncIterable<Uint8Array>
  headers?: Record<string, string>
  /** The limit on one line of the response, in characters. */
  maxLine?: number
  signal?: AbortSignal
  /** Fail if the response has not started within this many milliseconds. */
  timeout?: number
}

/** The path of a control socket, whose token is read from the same folder, or the address and token of a TCP server. */
export type Endpoint = string | { url: URL; token: string; fingerprint?: string | undefined }

/** Sends HTTP requests to a node. */
export class Transport {
  readonly #endpoint: Endpoint
  /** Names the node in errors. */
  readonly #where: string
  readonly #caller: Caller | undefined

  /** @param caller - the person for whom requests to a control socket are made */
  constructor(endpoint: Endpoint, caller?: Caller) {
    this.#endpoint = endpoint
    this.#where = typeof endpoint === 'string' ? endpoint : endpoint.url.origin
    this.#caller = this.isRemote ? undefined : caller
  }

  /** Whether the node is reached over TCP, and therefore may not see this machine's files. */
  get isRemote(): boolean {
    return typeof this.#endpoint !== 'string'
  }

  async body(call: Call): Promise<Buffer> {
    return await this.#bodyOf(await this.send(call), call)
  }

  async json<T>(call: Call): Promise<T> {
    return parseAnswer(String(await this.body(call)), this.#where) as T
  }

  /** Sends a request and returns the response. @throws the error that an unsuccessful response carries */
  async send(call: Call): Promise<IncomingMessage> {
    const response = await this.#exchange(call)
    if (response.statusCode === 200 || response.statusCode === 206) return response
    throw errorOf(response, await this.#bodyOf(response, call), this.#where, call.method === 'POST')
  }

  async #bodyOf(response: IncomingMessage, { method, signal }: Call): Promise<Buffer> {
    try {
      return await bodyOf(response, { where: this.#where, signal })
    } catch (error) {
      // An UnreachableError promises that nothing was executed, so a caller could repeat a change that the node has already made.
      if (method === 'POST' && error instanceof UnreachableError) throw new OutcomeUnknownError(error.message, { cause: error })
      throw error
    }
  }

  async #exchange({ method, path, body, stream, headers, signal, timeout }: Call): Promise<IncomingMessage> {
    const url = typeof this.#endpoint === 'string' ? undefined : this.#endpoint.url
    const secure = await this.#secureSocket(signal)
    // Each request has its own connection. On a reused one, a failure would not tell whether the node has seen the request.
    const target = url === undefined ? { socketPath: this.#where } : { ...urlToHttpOptions(url), auth: undefined, protocol: 'http:' }
    return await new Promise((resolve, reject) => {
      if (signal?.aborted) {
        secure?.destroy()
        reject(new AbortedError(`${method} ${path} was aborted`))
        return
      }
      let connected = secure !== undefined
      const outgoing: ClientRequest = request(
        {
          ...(secure === undefined ? { agent: false } : { createConnection: () => secure }),
          ...target,
          method,
          path: (url?.pathname.replace(/\/$/, '') ?? '') + API + path,
          signal,
          headers: {
            'content-type': body instanceof Uint8Array || stream !== undefined ? 'application/octet-stream' : 'application/json',
            authorization: `Bearer ${this.#token()}`,
            host: url?.host ?? 'node',
            [END_RECORD_HEADER]: 'true',
            // A server that closed the connection right after refusing a body would lose its answer among the unread bytes.
            ...(stream !== undefined && { connection: 'keep-alive' }),
            ...(this.#caller !== undefined && { [CALLER_HEADER]: encodeURIComponent(JSON.stringify(this.#caller)) }),
            ...headers
          }
        },
        resolve
      )
      outgoing.once('socket', socket => socket.once('connect', () => (connected = true)))
      if (timeout !== undefined) {
        outgoing.setTimeout(timeout, () => outgoing.destroy(new Error(`no answer within ${timeout} ms`)))
        outgoing.once('response', () => outgoing.setTimeout(0))
      }
      outgoing.on('error', error => reject(failure(error, this.#where, connected && method === 'POST', signal)))
      if (stream === undefined) outgoing.end(body === undefined || body instanceof Uint8Array ? body : JSON.stringify(body))
      else sendStream(stream, outgoing, reject)
    })
  }

  /** Returns a connection to an HTTPS server whose certificate has been checked, or undefined for any other endpoint. */
  async #secureSocket(signal: AbortSignal | undefined): Promise<Socket | undefined> {
    if (typeof this.#endpoint === 'string' || this.#endpoint.url.protocol !== 'https:') return undefined
    return await connectTls(this.#endpoint.url, this.#endpoint.fingerprint, signal).catch(error => {
      throw error instanceof AdmissionError ? error : failure(error, this.#where, false, signal)
    })
  }

  /** Yields the objects of a response that consists of JSON lines. */
  async *lines<T>(call: Call): AsyncGenerator<T> {
    yield* this.linesOf<T>(await this.send(call), call)
  }

  /** Like {@link lines}, for a response from {@link send}. */
  async *linesOf<T>(response: IncomingMessage, call: Call): AsyncGenerator<T> {
    try {
      yield* recordsOf(response, { ...call, where: this.#where }) as AsyncGenerator<T>
    } catch (error) {
      throw await this.#causeOf(error, call)
    }
  }

  /** Yields a file from an offset. A download over TCP that is cut off continues where it was, if the node can confirm that the file is the same. */
  async *bytes(call: Call, offset = 0): AsyncGenerator<Uint8Array> {
    let position = offset
    let etag: string | undefined
    for (let failures = 0; ; failures++) {
      try {
        const headers = { ...(position > 0 && { range: `bytes=${position}-` }), ...(etag !== undefined && { 'if-range': etag }) }
        const response = await this.send({ ...call, headers })
        if (etag !== undefined && response.headers.etag !== etag) {
          response.destroy()
          throw new MalformedError(`the file at ${this.#where} has changed during its download; repeat the command`)
        }
        etag = response.headers.etag
        // A proxy may ignore the range.
        let skipped = response.statusCode === 206 ? 0 : position
        for await (const chunk of chunksOf(response, { ...call, where: this.#where })) {
          const part = chunk.subarray(skipped)
          skipped -= chunk.length - part.length
          position += part.length
          if (part.length === 0) continue
          failures = 0
          yield part
        }
        return
      } catch (error) {
        const mayResume = this.isRemote && etag !== undefined && error instanceof UnreachableError && failures < RESUME_ATTEMPTS
        if (!mayResume) throw await this.#causeOf(error, call)
        await sleep(failures * RESUME_DELAY_MS)
      }
    }
  }

  /** A server cuts the streams of a token that is revoked or expires, which looks like its death until it is asked again. */
  async #causeOf(error: unknown, { signal }: Call): Promise<unknown> {
    if (!this.isRemote || !(error instanceof UnreachableError)) return error
    const answer = await this.body({ method: 'GET', path: '/server', signal, timeout: RECHECK_TIMEOUT_MS }).catch(refusal => refusal)
    return answer instanceof AdmissionError ? answer : error
  }

  /** Returns an empty string if the token cannot be read, so that the node reports the problem. */
  #token(): string {
    if (typeof this.#endpoint !== 'string') return this.#endpoint.token
    try {
      return readFileSync(tokenPath(dirname(this.#where)), 'utf8')
    } catch {
      return ''
    }
  }
}

/** Sends a body until it ends or the node answers. @param onFailure - receives the error if the body cannot be read */
function sendStream(stream: AsyncIterable<Uint8Array>, outgoing: ClientRequest, onFailure: (error: Error) => void): void {
  const source = Readable.from(stream, { objectMode: false })
  source.once('error', error => {
    onFailure(error)
    outgoing.destroy()
  })
  outgoing.once('close', () => source.destroy())
  outgoing.once('response', response => {
    source.unpipe(outgoing)
    response.once('close', () => outgoing.destroy())
  })
  source.pipe(outgoing)
}

/** @param sent - whether the node may have acted on the request */
function failure(error: Error, where: string, sent: boolean, signal?: AbortSignal): Error {
  if (signal?.aborted) return new AbortedError('the call was aborted', { cause: error })
  if (sent) return new OutcomeUnknownError(`the node at ${where} went away before it answered: ${error.message}`, { cause: error })
  if ((error as NodeJS.ErrnoException).code?.startsWith('ERR_SSL_'))
    return new UnreachableError(`${where} does not speak TLS; start the node with --tls, or use http://`, { cause: error })
  if ((error as NodeJS.ErrnoException).code === 'ECONNRESET' && where.startsWith('http:'))
    return new UnreachableError(`${where} closed the connection without an answer; if the node has --tls, use https://`, { cause: error })
  const command = /^https?:/.test(where) ? 'mesh join --http PORT' : 'mesh join'
  return new UnreachableError(`no node answers at ${where} (${error.message}); start one with ${command}`, { cause: error })
}
