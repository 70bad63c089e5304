import { setTimeout as sleep } from 'node:timers/promises'
import { GradmeshError, InvalidParametersError, UnreachableError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import { throwIfAborted } from '../../pace.ts'

/** Lookups give up after about 5 s, because a wrong address is the usual cause. Transfers belong to a job and wait about a minute. */
export const LOOKUP_ATTEMPTS = 6
export const TRANSFER_ATTEMPTS = 14
const FIRST_DELAY_MS = 200
const MAX_DELAY_MS = 10_000
/** How long one request waits in all for a server that names a time to come back. Model hubs count requests over five minutes. */
const MAX_REQUESTED_WAIT_MS = 600_000

/** A refusal that may pass, such as HTTP status 429 or 503. */
export class TransientError extends Error {
  /** How long the server asks the client to wait, if it says so. */
  readonly waitMs: number | undefined

  /** @param headers - those of the response. `Retry-After` holds seconds or a date, which refers to the server's clock. */
  constructor(message: string, headers: { 'retry-after'?: string; date?: string } = {}) {
    super(message)
    const { 'retry-after': after = '', date = '' } = headers
    const waitMs = /^\d+(\.\d+)?$/.test(after) ? 1000 * Number(after) : Date.parse(after) - (Date.parse(date) || Date.now())
    this.waitMs = waitMs > 0 ? waitMs : undefined
  }
}

/**
 * Repeats `request` with exponential backoff and jitter until it succeeds or throws a `GradmeshError`. A refusal with
 * `Retry-After` is repeated no earlier than that, and does not count as an attempt.
 *
 * @throws UnreachableError after the last attempt
 */
export async function withRetries<T>(url: string, attempts: number, signal: AbortSignal, request: () => Promise<T>): Promise<T> {
  let [failures, requestedMs] = [0, 0]
  for (let attempt = 1; ; attempt++) {
    throwIfAborted(signal, `the request for ${url}`)
    try {
      return await request()
    } catch (error) {
      throwIfAborted(signal, `the request for ${url}`)
      if (error instanceof GradmeshError) throw error
      const { code, message } = error as NodeJS.ErrnoException
      const failure = `cannot reach '${printable(url)}' (${printable(message || String(code))})`
      if (/CERT|SELF_SIGNED|UNABLE_TO_VERIFY/.test(code ?? ''))
        throw new InvalidParametersError(`${failure}; to trust a private certificate authority, set NODE_EXTRA_CA_CERTS to its PEM file`)
      const waitMs = error instanceof TransientError ? error.waitMs : undefined
      if (waitMs === undefined) failures++
      else requestedMs += Math.max(waitMs, 1000)
      if (requestedMs > MAX_REQUESTED_WAIT_MS) {
        const wait = `${Math.ceil(requestedMs / 1000)} s in all, and the limit is ${MAX_REQUESTED_WAIT_MS / 1000} s`
        throw new UnreachableError(`${failure}: the server asks to wait for ${wait}; try again later`)
      }
      if (failures >= attempts) throw new UnreachableError(`${failure} after ${attempt} attempts; check the address and the server`)
      const delay = Math.min(MAX_DELAY_MS, FIRST_DELAY_MS * 2 ** (waitMs === undefined ? failures - 1 : 0)) * (0.5 + Math.random() / 2)
      // An abort only ends the wait early. The next iteration throws it.
      await sleep((waitMs ?? 0) + delay, undefined, { signal }).catch(() => {})
    }
  }
}
