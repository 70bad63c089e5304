// Runs maps for programs that are not members of the mesh. Such a program hands over inputs and takes outcomes in one repeated exchange, so
// it needs no thread, and the map goes on while the program is busy.
import { randomUUID } from 'node:crypto'
import { z } from 'zod'
import {
  InvalidParametersError,
  NotFoundError,
  orAborted,
  orTimeout,
  shareDetails,
  TooLargeError,
  toWireError,
  type WireError
} from '../../common/index.ts'
import type { MapCalls, MapOutcome, MapProgress } from '../calls/index.ts'
import { viewAsPayload } from '../payload.ts'

/** The limit on one result, and about the most that a session holds of inputs or sends of results at a time. */
const MAX_EXCHANGE_BYTES = 16 * 2 ** 20
const MAX_BUFFERED_INPUTS = 64
/** An exchange ends after this long without news, because proxies close silent connections. */
const MAX_SILENCE_MS = 15_000

const requestSchema = z.strictObject({
  actor: z.string(),
  method: z.string(),
  concurrency: z.number().optional(),
  idempotent: z.boolean().optional(),
  deadline: z.number().positive().optional(),
  // The map checks it.
  retries: z.any().optional(),
  ordered: z.boolean().optional(),
  settled: z.boolean().optional()
})
const batchSchema = z.strictObject({ inputs: z.array(z.unknown()), isLast: z.boolean().default(false) })

/** The type, the method and the options of a map. */
export type MapRequest = z.input<typeof requestSchema>
/** The next inputs of a map, and whether they are its last. */
export type MapBatch = z.input<typeof batchSchema>

export interface MapNews {
  /** Each has a `value` or an `error`. Only a settled map has errors here, and only there is `index` that of the input. */
  outcomes: { index: number; value?: unknown; error?: WireError }[]
  /** The most inputs that the next batch may have. */
  wanted: number
  progress: MapProgress
  /** Set once no outcome follows. It has the error that has ended the map, if there is one, with the position of its input. */
  end?: { error?: WireError; index?: number | undefined }
}

export interface MapSessions {
  /** Starts a map and returns its id. The map ends when `signal` aborts. @throws InvalidParametersError */
  open(request: MapRequest, options: { signal: AbortSignal }): Promise<string>
  /** Adds inputs, and waits until the map has outcomes or wants more inputs. @throws NotFoundError if the map has been closed */
  exchange(id: string, batch: MapBatch, options?: { signal?: AbortSignal }): Promise<MapNews>
}

export function mapSessions(map: MapCalls): MapSessions {
  const sessions = new Map<string, Session>()
  return {
    async open(request, { signal }) {
      signal.throwIfAborted()
      const id = randomUUID()
      sessions.set(id, new Session(map, check(requestSchema, request), signal))
      signal.addEventListener('abort', () => sessions.delete(id), { once: true })
      return id
    },
    async exchange(id, batch, { signal } = {}) {
      const session = sessions.get(id)
      if (session === undefined) throw new NotFoundError('the map has ended, because its node has stopped or its connection was lost')
      return await orAborted(session.exchange(check(batchSchema, batch)), 'the wait for the map', signal)
    }
  }
}

class Session {
  readonly #inputs: { value: unknown; bytes: number }[] = []
  readonly #outcomes: { outcome: MapNews['outcomes'][number]; bytes: number }[] = []
  readonly #signal: AbortSignal
  #progress: MapProgress = { succeeded: 0, failed: 0, running: 0, total: undefined }
  #hasProgressed = false
  #hasAllInputs = false
  #end: MapNews['end']
  #change = Promise.withResolvers<void>()

  constructor(map: MapCalls, request: z.output<typeof requestSchema>, signal: AbortSignal) {
    this.#signal = signal
    void this.#run(map, request)
  }

  async exchange({ inputs, isLast }: z.output<typeof batchSchema>): Promise<MapNews> {
    if (inputs.length > (this.#hasAllInputs ? 0 : MAX_BUFFERED_INPUTS - this.#inputs.length))
      throw new InvalidParametersError(`the map does not want ${inputs.length} inputs now; send at most as many as "wanted" says`)
    this.#inputs.push(...inputs.map(value => ({ value, bytes: viewAsPayload(value, 'input of the map').byteLength })))
    this.#hasAllInputs ||= isLast
    this.#changed()
    const silentUntil = performance.now() + MAX_SILENCE_MS
    while (!this.#hasNews() && performance.now() < silentUntil)
      await orTimeout(this.#change.promise, silentUntil - performance.now(), () => {})
    let bytes = 0
    const outcomes: MapNews['outcomes'] = []
    while (this.#outcomes.length > 0 && bytes < MAX_EXCHANGE_BYTES) {
      const next = this.#outcomes.shift()!
      outcomes.push(next.outcome)
      bytes += next.bytes
    }
    this.#hasProgressed = false
    const end = this.#outcomes.length === 0 ? this.#end : undefined
    return { outcomes, wanted: this.#wanted(), progress: this.#progress, ...(end && { end }) }
  }

  #hasNews(): boolean {
    return this.#outcomes.length > 0 || this.#end !== undefined || this.#hasProgressed || this.#wanted() >= MAX_BUFFERED_INPUTS / 2
  }

  /** No inputs are wanted while outcomes are unread, which bounds the number of those. */
  #wanted(): number {
    const isFull = this.#inputs.reduce((sum, { bytes }) => sum + bytes, 0) >= MAX_EXCHANGE_BYTES
    return isFull || this.#hasAllInputs || this.#outcomes.length > 0 ? 0 : MAX_BUFFERED_INPUTS - this.#inputs.length
  }

  async #run(map: MapCalls, { actor, method, settled = false, ...options }: z.output<typeof requestSchema>): Promise<void> {
    const onProgress = (progress: MapProgress): void => {
      this.#progress = progress
      this.#hasProgressed = true
      this.#changed()
    }
    let index = 0
    try {
      const settings = { ...options, settled, onProgress, signal: this.#signal }
      for await (const item of map<any, any, boolean>({ name: actor }, method, this.#source(), settings)) {
        this.#add(settled ? item : { index: index++, status: 'fulfilled', value: item }, settled, `${actor}.${method}`)
      }
      this.#end = {}
    } catch (error) {
      this.#end = { error: wireErrorOf(error), index: Reflect.get(Object(error), 'index') }
    }
    this.#changed()
  }

  async *#source(): AsyncGenerator<unknown> {
    while (this.#inputs.length > 0 || !(this.#hasAllInputs || this.#end !== undefined)) {
      const input = this.#inputs.shift()
      if (input === undefined) await this.#change.promise
      else {
        this.#changed()
        yield input.value
      }
    }
  }

  /** @throws TooLargeError if a result cannot be sent and the map is not settled */
  #add(outcome: MapOutcome<unknown>, settled: boolean, what: string): void {
    const { index } = outcome
    const bytes = outcome.status === 'fulfilled' ? viewAsPayload(outcome.value, `result of ${what}`).byteLength : 0
    if (bytes > MAX_EXCHANGE_BYTES) {
      const reason = new TooLargeError(
        `a result of ${what} has ${bytes} bytes, but may have ${MAX_EXCHANGE_BYTES} over HTTP; use smaller inputs`
      )
      if (!settled) throw reason
      this.#add({ index, status: 'rejected', reason }, settled, what)
      return
    }
    const content = outcome.status === 'fulfilled' ? { value: outcome.value } : { error: wireErrorOf(outcome.reason) }
    this.#outcomes.push({ outcome: { index, ...content }, bytes })
    this.#changed()
  }

  #changed(): void {
    this.#change.resolve()
    this.#change = Promise.withResolvers()
  }
}

function wireErrorOf(error: unknown): WireError {
  return toWireError(error instanceof Error ? shareDetails(error) : error)
}

/** @throws InvalidParametersError */
function check<T>(schema: z.ZodType<T>, value: unknown): T {
  const { data, error } = schema.safeParse(value)
  if (error === undefined) return data
  const { path, message } = error.issues[0]!
  throw new InvalidParametersError(`invalid map, ${path.join('.') || 'request'}: ${message}`)
}
