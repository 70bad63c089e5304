import { readFileSync } from 'node:fs'
import { type ClientRequest, type IncomingMessage, request } from 'node:http'
import { dirname } from 'node:path'
import {
  AbortedError,
  fromWireError,
  MalformedError,
  OutcomeUnknownError,
  TooLargeError,
  UnreachableError,
  type WireError
} from '../../common/index.ts'
import { API, MAX_EVENT_LENGTH, MAX_RESPONSE_BYTES, tokenPath } from '../../web/protocol.ts'

export interface Call {
  method: 'GET' | 'POST'
  path: string
  /** A Uint8Array is sent unchanged, and any other value as JSON. */
  body?: unknown
  signal?: AbortSignal
  /** Fail if the response has not started within this many milliseconds. */
  timeout?: number
}

/** Sends HTTP requests to a node's control socket. */
export class Transport {
  readonly #socket: string

  /** @param socket - the socket's path; the token is read from the same folder */
  constructor(socket: string) {
    this.#socket = socket
  }

  async json<T>(call: Call): Promise<T> {
    const response = await this.send(call)
    return parse(await this.#body(response, call), this.#socket) as T
  }

  /** Sends a request and returns the response. @throws the error that an unsuccessful response carries */
  async send(call: Call): Promise<IncomingMessage> {
    const response = await this.#exchange(call)
    if (response.statusCode === 200) return response
    const answer = parse(await this.#body(response, call), this.#socket) as { error?: WireError }
    if (typeof answer.error?.message !== 'string')
      throw new MalformedError(`${this.#socket} answered ${response.statusCode} without an error`)
    throw fromWireError(answer.error)
  }

  async #body(response: IncomingMessage, { method, signal }: Call): Promise<string> {
    try {
      return await text(response, this.#socket, signal)
    } catch (error) {
      // An UnreachableError promises that nothing was executed, so a caller could repeat a change that the node has already made.
      if (method === 'POST' && error instanceof UnreachableError) throw new OutcomeUnknownError(error.message, { cause: error })
      throw error
    }
  }

  #exchange({ method, path, body, signal, timeout }: Call): Promise<IncomingMessage> {
    return new Promise((resolve, reject) => {
      if (signal?.aborted) {
        reject(new AbortedError(`${method} ${path} was aborted`))
        return
      }
      let connected = false
      const outgoing: ClientRequest = request(
        {
          agent: false,
          socketPath: this.#socket,
          method,
          path: API + path,
          signal,
          headers: {
            'content-type': body instanceof Uint8Array ? 'application/octet-stream' : 'application/json',
            authorization: `Bearer ${this.#token()}`,
            host: 'node'
          }
        },
        resolve
      )
      outgoing.once('socket', socket => socket.once('connect', () => (connected = true)))
      if (timeout !== undefined) {
        outgoing.setTimeout(timeout, () => outgoing.destroy(new Error(`no answer within ${timeout} ms`)))
        outgoing.once('response', () => outgoing.setTimeout(0))
      }
      outgoing.once('error', error => reject(failure(error, this.#socket, connected && method === 'POST', signal)))
      outgoing.end(body === undefined || body instanceof Uint8Array ? body : JSON.stringify(body))
    })
  }

  /** Yields the objects of a response that consists of JSON lines. */
  async *lines<T>(call: Call): AsyncGenerator<T> {
    const response = await this.send(call)
    for await (const line of lines(response, this.#socket, call.signal)) {
      const item = parse(line, this.#socket)
      const { type, error } = item as { type?: string; error?: WireError }
      if (type === 'error' && error !== undefined) throw fromWireError(error)
      yield item as Awaited<T>
    }
  }

  async *bytes(call: Call): AsyncGenerator<Uint8Array> {
    yield* chunks(await this.send(call), this.#socket, call.signal)
  }

  /** Returns an empty string if the token cannot be read, so that the node reports the problem. */
  #token(): string {
    try {
      return readFileSync(tokenPath(dirname(this.#socket)), 'utf8')
    } catch {
      return ''
    }
  }
}

/** @param sent - whether the node may have acted on the request */
function failure(error: Error, socket: string, sent: boolean, signal?: AbortSignal): Error {
  if (signal?.aborted) return new AbortedError('the call was aborted', { cause: error })
  if (sent) return new OutcomeUnknownError(`the node at ${socket} went away before it answered: ${error.message}`, { cause: error })
  return new UnreachableError(`no node answers at ${socket} (${error.message}); start one with mesh join`, { cause: error })
}

async function* chunks(response: IncomingMessage, socket: string, signal?: AbortSignal): AsyncGenerator<Buffer> {
  try {
    yield* response as AsyncIterable<Buffer>
  } catch (error) {
    if (signal?.aborted) throw new AbortedError('the call was aborted', { cause: error })
    throw new UnreachableError(`the node at ${socket} went away in the middle of its answer`, { cause: error })
  }
}

async function text(response: IncomingMessage, socket: string, signal?: AbortSignal): Promise<string> {
  const parts: Buffer[] = []
  let size = 0
  for await (const chunk of chunks(response, socket, signal)) {
    size += chunk.length
    if (size > MAX_RESPONSE_BYTES) throw new TooLargeError(`the answer of the node at ${socket} has more than ${MAX_RESPONSE_BYTES} bytes`)
    parts.push(chunk)
  }
  return Buffer.concat(parts).toString('utf8')
}

async function* lines(response: IncomingMessage, socket: string, signal?: AbortSignal): AsyncGenerator<string> {
  const decoder = new TextDecoder()
  let rest = ''
  for await (const chunk of chunks(response, socket, signal)) {
    const parts = (rest + decoder.decode(chunk, { stream: true })).split('\n')
    rest = parts.pop() as string
    if (rest.length > MAX_EVENT_LENGTH)
      throw new TooLargeError(`an event from the node at ${socket} has more than ${MAX_EVENT_LENGTH} characters`)
    for (const line of parts) if (line !== '') yield line
  }
}

function parse(text: string, socket: string): unknown {
  try {
    return JSON.parse(text)
  } catch (error) {
    throw new MalformedError(`the answer of the node at ${socket} is not JSON; use the same version of mesh on both`, { cause: error })
  }
}
