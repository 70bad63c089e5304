import { json } from 'node:stream/consumers'
import { setTimeout as sleep } from 'node:timers/promises'
import { AbortedError, checkFormatVersion, GradmeshError, InvalidParametersError, UnreachableError } from '../../common/index.ts'
import { isFinal } from '../../jobs/types.ts'
import type { JobService, JobStatus } from '../../training/spec/index.ts'
import { Batcher, type Compute } from './batcher.ts'
import { decodeTensors, type EncodedTensors, encodeTensors, type Tensors } from './tensors.ts'
import { replicaAddress, SIGNATURE_FILE, SIGNATURE_VERSION, type Signature } from './types.ts'

const DEFAULT_MAX_BATCH = 256
/** How long a request may wait for a replica, and how long a replica may take for a batch. */
const TIMEOUT_MS = 60_000
/** How often the job's list of replicas is read. */
const REFRESH_INTERVAL_MS = 500

export interface ServedModelOptions {
  /** Requests are combined into batches of up to this many samples. 1 turns batching off. @default 256 */
  maxBatch?: number
  /** Finds another node of the mesh, if the current one has stopped. */
  next?(): Promise<JobService | undefined>
  /** Receives the number of replicas, and the reason if the job is waiting, whenever one of them changes. */
  onChange?(replicas: number, message?: string): void
  signal?: AbortSignal
}

/** An entry point to the replicas of a serving job. It holds no state that matters, so any number of them can run on any nodes. */
export class ServedModel {
  readonly job: string
  readonly name: string
  readonly signature: Signature
  /** Resolves with the job's last status once the job has ended, or without one once this entry point is closed. */
  readonly ended: Promise<JobStatus | undefined>
  readonly #options: ServedModelOptions
  readonly #batcher: Batcher
  readonly #closed = new AbortController()
  readonly #started = Promise.withResolvers<void>()
  #service: JobService

  private constructor(service: JobService, status: JobStatus, signature: Signature, options: ServedModelOptions) {
    this.job = status.job
    this.name = status.spec.name as string
    this.signature = signature
    this.#service = service
    this.#options = options
    this.#batcher = new Batcher({ maxBatch: options.maxBatch ?? DEFAULT_MAX_BATCH, timeoutMs: TIMEOUT_MS })
    this.ended = this.#watch()
  }

  /** Connects to a serving job, and waits for its first replica. @throws GradmeshError if the job ends before that */
  static async open(service: JobService, job: string, options: ServedModelOptions = {}): Promise<ServedModel> {
    const { signal } = options
    const status = await service.job(job, { signal })
    if (isFinal(status.state)) throw new InvalidParametersError(`${endingOf(status)}; serve its model again`)
    const signature = (await json(service.file(status.job, SIGNATURE_FILE, { signal }))) as Signature
    checkFormatVersion(`the model of job ${status.job}`, signature.version, SIGNATURE_VERSION)
    const model = new ServedModel(service, status, signature, options)
    const close = (): void => model.close()
    signal?.addEventListener('abort', close)
    if (signal?.aborted) close()
    const last = await Promise.race([model.#started.promise, model.ended]).finally(() => signal?.removeEventListener('abort', close))
    if (last !== undefined) throw new GradmeshError(endingOf(last))
    if (signal?.aborted) throw new AbortedError('serving was aborted')
    return model
  }

  /** Whether a replica is believed to work. */
  get ready(): boolean {
    return this.#batcher.available > 0
  }

  /** Computes the model's outputs. The inputs must have the model's element types. */
  run(inputs: Tensors): Promise<Tensors> {
    return this.#batcher.run(inputs)
  }

  /** Stops the job, and thereby all of its entry points. */
  async stop(): Promise<void> {
    await this.#service.stop(this.job)
  }

  /** Closes this entry point. The job continues. */
  close(): void {
    this.#closed.abort()
    this.#batcher.close(new UnreachableError('this entry point is closing; send the request to another one'))
  }

  async #watch(): Promise<JobStatus | undefined> {
    const { signal } = this.#closed
    let reported = ''
    while (!signal.aborted) {
      const status = await this.#status()
      if (status !== undefined && isFinal(status.state)) {
        this.#batcher.close(new UnreachableError(endingOf(status)))
        return status
      }
      // While the coordinator moves to another node it lists no replicas, although they still work.
      if (status !== undefined && (status.members.length > 0 || status.state === 'waiting')) {
        const { members, state } = status
        this.#batcher.setReplicas(new Map(members.map(member => [member.trainer, this.#computeOn(member)])))
        if (members.length > 0) this.#started.resolve()
        const message = state === 'waiting' ? status.message : undefined
        if (reported !== `${members.length} ${message}`) this.#options.onChange?.(members.length, message)
        reported = `${members.length} ${message}`
      }
      // The pause rejects only if this entry point is closed, which ends the loop.
      await sleep(REFRESH_INTERVAL_MS, undefined, { signal }).catch(() => {})
    }
    return undefined
  }

  /** Returns the job's status, or undefined if no node can be asked now. Requests report that problem if it lasts. */
  async #status(): Promise<JobStatus | undefined> {
    try {
      return await this.#service.job(this.job, { signal: this.#closed.signal })
    } catch (error) {
      // A search that fails is repeated with the next refresh.
      if (error instanceof UnreachableError) this.#service = (await this.#options.next?.().catch(() => undefined)) ?? this.#service
      return undefined
    }
  }

  #computeOn(member: JobStatus['members'][0]): Compute {
    const address = replicaAddress(this.job, member)
    return async (inputs, signal) => {
      const options = { node: member.peer, deadline: TIMEOUT_MS, signal }
      return decodeTensors((await this.#service.actors.call(address, 'infer', encodeTensors(inputs), options)) as EncodedTensors)
    }
  }
}

/** Says how a job has ended. */
export function endingOf({ job, state, message }: JobStatus): string {
  return state === 'failed' ? `job ${job} failed: ${message}` : `job ${job} was ${state}`
}
