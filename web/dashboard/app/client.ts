// Calls the HTTP API. Every URL is relative, so the dashboard also works behind a proxy that serves it under a path.
import { useEffect, useState } from 'preact/hooks'
import type { ErrorBody } from '../../api-types.ts'

const TOKEN_KEY = 'gradmesh.token'
const READ_TIMEOUT_MS = 30_000
const RETRY_MS = 2000
const END_LINE = '{"type":"end-of-stream"}\n'

/** A failed request. Its `status` is 0 if the server did not answer. */
export class RequestError extends Error {
  readonly status: number

  constructor(status: number, message: string) {
    super(message)
    this.status = status
  }

  /** Whether the server or its node cannot be reached, as opposed to a fault of this one request. */
  get disconnected(): boolean {
    return this.status === 0 || this.status === 502 || this.status === 503 || this.status === 504
  }
}

/** Whether a header can carry a text. */
const isSendable = (token: string): boolean => /^[ -~]+$/.test(token)

function savedToken(): string {
  const token = localStorage.getItem(TOKEN_KEY) ?? ''
  return isSendable(token) ? token : ''
}

/** Saves a token if the server accepts it. @throws RequestError with a sentence that says why it does not */
export async function adoptToken(token: string): Promise<void> {
  if (!isSendable(token)) throw new RequestError(401, 'It is cut off, or has a character that no token has. Copy the whole link.')
  try {
    await request('GET', 'server', AbortSignal.timeout(READ_TIMEOUT_MS), token)
  } catch (error) {
    throw (error as RequestError).status === 401 ? new RequestError(401, 'It is wrong, or no longer valid.') : error
  }
  localStorage.setItem(TOKEN_KEY, token)
}

/** Returns the body of the response. @throws RequestError */
export async function request(method: 'GET' | 'POST', path: string, signal?: AbortSignal, token = savedToken()): Promise<string> {
  let response: Response
  let text: string
  try {
    const headers = { authorization: `Bearer ${token}`, 'gradmesh-end-record': 'true' }
    response = await fetch(`v1/${path}`, { method, headers, signal, cache: 'no-store' })
    text = await response.text()
  } catch {
    throw new RequestError(0, 'The server does not answer.')
  }
  if (!response.ok)
    throw new RequestError(response.status, errorMessage(text) ?? `A proxy answered with status ${response.status} instead of the node.`)
  return text
}

/** Parses a stream of JSON lines, which has an error before its end record if it has failed. */
function parseLines(text: string): unknown[] {
  if (!text.endsWith(END_LINE)) throw new RequestError(0, 'The answer was cut off.')
  const values = text
    .slice(0, -END_LINE.length)
    .split('\n')
    .filter(Boolean)
    .map(line => JSON.parse(line))
  if (values.at(-1)?.type === 'error') throw new RequestError(500, values.at(-1).error.message)
  return values
}

function errorMessage(body: string): string | undefined {
  try {
    return (JSON.parse(body) as ErrorBody).error.message
  } catch {
    // A proxy answers with a page of its own.
    return undefined
  }
}

export function jobPath(job: string, route: string): string {
  return `jobs/${encodeURIComponent(job)}/${route}`
}

/** The latest answer to a repeated request. After a failure, `value` is still the last good answer. */
export interface Polled<T> {
  value?: T
  error?: RequestError
}

export interface PollOptions {
  /** The pause between an answer and the next request. Without it, only failed requests are repeated. */
  everyMs?: number
  /** The request is repeated whenever this value changes. */
  revision?: unknown
  /** Whether the response has one JSON value per line. */
  lines?: boolean
}

/** Reads several paths together. While other paths are loading, it returns the previous answer. A hidden page sends no requests. */
export function usePollAll<T>(paths: string[], { everyMs, revision, lines }: PollOptions = {}): Polled<T[]> & { paths?: string[] } {
  const [state, setState] = useState<Polled<T[]> & { paths?: string[] }>({})
  useEffect(() => {
    const stop = new AbortController()
    let timer: ReturnType<typeof setTimeout> | undefined
    const poll = async (): Promise<void> => {
      if (document.hidden) return document.addEventListener('visibilitychange', poll, { once: true, signal: stop.signal })
      const signal = AbortSignal.any([stop.signal, AbortSignal.timeout(READ_TIMEOUT_MS)])
      try {
        const bodies = await Promise.all(paths.map(path => request('GET', path, signal)))
        const value: T[] = bodies.map(body => (lines ? parseLines(body) : JSON.parse(body)))
        if (stop.signal.aborted) return
        setState({ value, paths })
        if (everyMs !== undefined) timer = setTimeout(poll, everyMs)
      } catch (cause) {
        if (stop.signal.aborted) return
        const error = cause instanceof RequestError ? cause : new RequestError(500, `The answer cannot be read: ${cause}`)
        setState(previous => ({ ...previous, error }))
        timer = setTimeout(poll, RETRY_MS)
      }
    }
    void poll()
    return () => {
      stop.abort()
      clearTimeout(timer)
    }
  }, [paths.join(' '), everyMs, revision])
  return state
}

/** Reads one path, or nothing if it is undefined. */
export function usePoll<T>(path: string | undefined, options?: PollOptions): Polled<T> {
  const { value, error } = usePollAll<T>(path === undefined ? [] : [path], path === undefined ? {} : options)
  return { value: value?.[0], error }
}
