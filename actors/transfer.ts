/**
 * Fetches bytes from other nodes. Job files, shared data, deployed code and actor states each have their own request and protocol id, and
 * share what is here: chunks, the timeout, limits, verification and the search for a node that can deliver.
 */
import { createHash } from 'node:crypto'
import { DeadlineError, MAX_BULK_CHUNK, MalformedError, NotFoundError, TooLargeError } from '../common/index.ts'
import type { Control } from '../mesh/index.ts'
import { digestId } from './content.ts'

const IDLE_TIMEOUT_MS = 60_000

export interface DownloadOptions {
  signal?: AbortSignal | undefined
  /** How long to wait for each chunk. The time that the caller spends on a chunk does not count. @default 60000 */
  idleTimeoutMs?: number
}

/** Sends a request to a peer and yields the chunks of its reply. @throws DeadlineError if the peer stalls, or what `mesh.stream` throws */
export async function* download(
  mesh: Pick<Control, 'stream'>,
  peer: string,
  protocol: string,
  request: Uint8Array,
  { signal, idleTimeoutMs = IDLE_TIMEOUT_MS }: DownloadOptions = {}
): AsyncGenerator<Uint8Array> {
  const stalled = new AbortController()
  const startTimer = () => setTimeout(() => stalled.abort(), idleTimeoutMs)
  let timer = startTimer()
  try {
    const options = { signal: signal === undefined ? stalled.signal : AbortSignal.any([signal, stalled.signal]) }
    for await (const chunk of mesh.stream(peer, protocol, request, options)) {
      clearTimeout(timer)
      yield chunk
      timer = startTimer()
    }
  } catch (cause) {
    if (signal?.aborted || !stalled.signal.aborted) throw cause
    throw new DeadlineError(`${peer} sent nothing for ${idleTimeoutMs / 1000} s`, { cause })
  } finally {
    clearTimeout(timer)
  }
}

/**
 * Calls `fetch` with one holder after the other, and returns the first result.
 *
 * @param options.missing - the error to throw if no holder has the content
 * @param options.onError - called for each holder that fails for another reason. If all holders fail, the last of these errors is thrown.
 */
export async function fromAnyHolder<T>(
  holders: Iterable<string> | AsyncIterable<string>,
  fetch: (holder: string) => Promise<T>,
  options: { missing: Error; signal?: AbortSignal | undefined; onError?: (error: Error, holder: string) => void }
): Promise<T> {
  let failure = options.missing
  for await (const holder of holders) {
    try {
      return await fetch(holder)
    } catch (error) {
      if (options.signal?.aborted) throw error
      if (error instanceof NotFoundError) continue
      failure = error as Error
      options.onError?.(failure, holder)
    }
  }
  throw failure
}

/** Lets concurrent callers with the same key share one call of `fetch`. */
export function sharedFetch<T>(running: Map<string, Promise<T>>, key: string, fetch: () => Promise<T>): Promise<T> {
  const promise = running.get(key) ?? fetch().finally(() => running.delete(key))
  running.set(key, promise)
  return promise
}

/**
 * Passes on chunks whose total size and content id are known. They may be trusted only once the iteration has ended.
 *
 * @throws MalformedError as soon as there are too many bytes, or at the end if they do not match
 */
export async function* verified(
  chunks: AsyncIterable<Uint8Array>,
  { name, bytes, cid }: { name: string; bytes: number; cid: string }
): AsyncGenerator<Uint8Array> {
  const hash = createHash('sha256')
  let received = 0
  for await (const chunk of chunks) {
    received += chunk.length
    if (received > bytes) throw new MalformedError(`${name}: received more than the announced ${bytes} bytes`)
    hash.update(chunk)
    yield chunk
  }
  if (received !== bytes || digestId(hash.digest()) !== cid) {
    throw new MalformedError(`${name}: the received data does not match the content id ${cid}`)
  }
}

/** Joins chunks in memory. @throws TooLargeError if they hold more than `maxBytes`, or MalformedError if one is not a byte array */
export async function readAll(chunks: AsyncIterable<unknown>, name: string, maxBytes: number): Promise<Uint8Array> {
  const parts: Uint8Array[] = []
  let size = 0
  for await (const chunk of chunks) {
    if (!(chunk instanceof Uint8Array)) throw new MalformedError(`a chunk of ${name} must be bytes`)
    size += chunk.length
    if (size > maxBytes) throw new TooLargeError(`${name} may hold at most ${maxBytes} bytes`)
    parts.push(chunk)
  }
  return Buffer.concat(parts)
}

/** Yields bytes in chunks that fit into a frame. */
export async function* chunksOf(bytes: Uint8Array): AsyncGenerator<Uint8Array> {
  for (let at = 0; at < bytes.length; at += MAX_BULK_CHUNK) yield bytes.subarray(at, at + MAX_BULK_CHUNK)
}
