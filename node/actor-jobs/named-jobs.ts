import { createHash } from 'node:crypto'
import { type Handle, outsideTurns, sharedFetch } from '../../actors/index.ts'
import { GradmeshError, InvalidParametersError, NotFoundError, pause } from '../../common/index.ts'
import { completeSubmission, type JobOrigin, type NodeAgent, submitJob } from '../../jobs/index.ts'
import { type Claim, type ClaimCalls, JobClaim } from './claims.ts'

/** A claim's node may have died, which the mesh must notice first. */
const CLAIM_CALL = { idempotent: true, deadline: 60_000 }
const RETRY_DELAY_MS = 1000

/** The name that an actor has given to one of its jobs. */
export interface JobName {
  /** `name/key` of the actor. */
  caller: string
  name: string
}

export interface JobRequest extends Pick<JobOrigin, 'caller' | 'readable'> {
  /** What the actor has asked for. A repetition must ask for the same. */
  options: object
  spec(): Promise<unknown>
  /** Is called when the submission no longer needs the files that `spec` has made. */
  cleanUp(): Promise<void>
  warn(message: string): void
}

/** Submits at most one job for each name. A job is prepared first, then claims its name, and is published only if it has got it. */
export class NamedJobs {
  readonly #node: NodeAgent['components']
  readonly #submissions = new Map<string, Promise<Claim>>()

  constructor(node: NodeAgent['components']) {
    this.#node = node
  }

  /** Returns the job's id. @throws InvalidParametersError if the name's job has other options */
  async submit(name: JobName, request: JobRequest): Promise<string> {
    const digest = hash(request.options)
    // A submission outlasts the deadline of its caller, whose next attempt then waits for it.
    const claim = await outsideTurns(() =>
      sharedFetch(this.#submissions, hash(name), () => this.#submit(name, request, digest).finally(request.cleanUp))
    )
    if (claim.digest === digest) return claim.job
    throw new InvalidParametersError(
      `${name.caller} has already submitted ${JSON.stringify(name.name)} as job ${claim.job} with other options; give a new job a new name`
    )
  }

  /** Returns the job's id. @throws NotFoundError if none was submitted under that name */
  async find(name: JobName, { awaitsSubmission = true } = {}): Promise<string> {
    const submission = awaitsSubmission ? this.#submissions.get(hash(name)) : undefined
    const claim = await (submission ?? this.#claims(name).call('get', null, CLAIM_CALL))
    if (claim !== undefined) return claim.job
    throw new NotFoundError(
      `${name.caller} has no job named ${JSON.stringify(name.name)}; the key of Training is the name under which this actor called submit`
    )
  }

  async #submit(name: JobName, { spec, warn, caller, readable }: JobRequest, digest: string): Promise<Claim> {
    const claims = this.#claims(name)
    const earlier = await claims.call('get', null, CLAIM_CALL)
    let winner = earlier !== undefined && !this.#node.retention.isDeleted(earlier.job) ? earlier : undefined
    if (winner === undefined) {
      const claim = async (job: string, record: Uint8Array): Promise<string> => {
        winner = await this.#claim(name, { job, record, digest }, earlier?.job)
        return winner.job
      }
      const { warnings } = await submitJob(this.#node, await spec(), undefined, { caller, readable, claim })
      for (const warning of warnings) warn(warning)
    }
    await completeSubmission(this.#node, winner!.job, winner!.record)
    return winner!
  }

  /** An attempt that fails may still have been stored, so the job's files must stay until the outcome is known. */
  async #claim(name: JobName, claim: Claim, replaces: string | undefined): Promise<Claim> {
    const { clock, closed, logger } = this.#node
    for (;;) {
      try {
        return await this.#claims(name).call('claim', { claim, replaces }, CLAIM_CALL)
      } catch (error) {
        if (!(error instanceof GradmeshError && error.retryable)) throw error
        logger.debug(`cannot store the name of job ${claim.job} yet: ${error.message}`)
        await pause(clock, RETRY_DELAY_MS, closed)
      }
    }
  }

  #claims(name: JobName): Handle<ClaimCalls> {
    return this.#node.runtime.at(JobClaim, hash(name))
  }
}

/** The order of an object's keys does not count. */
export function hash(value: object): string {
  const sorted = (_: string, item: unknown): unknown =>
    item?.constructor === Object ? Object.fromEntries(Object.entries(item).sort(([a], [b]) => (a < b ? -1 : 1))) : item
  return createHash('sha256').update(JSON.stringify(value, sorted)).digest('hex').slice(0, 32)
}
