import { setTimeout as sleep } from 'node:timers/promises'
import { GradmeshError, InvalidParametersError, UnreachableError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import { throwIfAborted } from '../../pace.ts'

/** Lookups give up after about 5 s, because a wrong address is the usual cause. Transfers belong to a job and wait about a minute. */
export const LOOKUP_ATTEMPTS = 6
export const TRANSFER_ATTEMPTS = 14
const FIRST_DELAY_MS = 200
const MAX_DELAY_MS = 10_000

/**
 * Repeats `request` with exponential backoff and jitter until it succeeds or throws a `GradmeshError`.
 *
 * @throws UnreachableError after the last attempt
 */
export async function withRetries<T>(url: string, attempts: number, signal: AbortSignal, request: () => Promise<T>): Promise<T> {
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
      if (attempt >= attempts) throw new UnreachableError(`${failure} after ${attempt} attempts; check the address and the server`)
      const delay = Math.min(MAX_DELAY_MS, FIRST_DELAY_MS * 2 ** (attempt - 1)) * (0.5 + Math.random() / 2)
      // An abort only ends the wait early. The next iteration throws it.
      await sleep(delay, undefined, { signal }).catch(() => {})
    }
  }
}
