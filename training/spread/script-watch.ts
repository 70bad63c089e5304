import { InvalidParametersError, repeat } from '../../common/index.ts'
import { Coordinator } from '../../jobs/actors.ts'
import { ended, type LocalJob, type NodeAgent, relaysFor, workerAddresses } from '../../jobs/index.ts'
import type { Division } from '../../jobs/types.ts'
import { scaledByLoad } from '../../mesh/index.ts'
import { reportSchema, type SpreadRecord } from './records.ts'
import { ABANDONED, SPREAD_KIND, type SpreadRequest, type SpreadTrainer, type SpreadView } from './types.ts'
import { type SpreadCalls, SpreadWorker } from './worker-actor.ts'

const CHECK_INTERVAL_MS = 1000
/** A job ends when its script's link, or the node that it talks to, has been silent for this long. */
const SILENCE_MS = 6000
/** A worker that has answered is asked again after this long, because it has another peer id after a restart. */
const REFRESH_MS = 2000
const DESCRIBE_TIMEOUT_MS = 3000
/** A node without Python does not learn of the job's end, so the link's certificate also expires soon unless it is renewed. */
const LINK_LIFETIME_MS = 600_000

interface Watched {
  heardAt: number
  division?: Division | undefined
  workers: Map<string, { askedAt: number; isAsking: boolean; answer: ReturnType<SpreadCalls['describe']> }>
}

/** Tells the link of a script where its trainers are, records its reports, ends a job whose script is gone, and then shuts its link out. */
export class ScriptWatch {
  readonly #node: NodeAgent['components']
  readonly #watched = new WeakMap<LocalJob, Watched>()

  constructor(node: NodeAgent['components']) {
    this.#node = node
    const stop = repeat(node.clock, CHECK_INTERVAL_MS, () => {
      this.#passOnDivisions()
      this.#endAbandoned()
    })
    node.closed.addEventListener('abort', stop)
  }

  /** Handles the request of a link. @throws InvalidParametersError if this node has not taken the job from one */
  async answer(job: LocalJob, request: SpreadRequest): Promise<Omit<SpreadView, 'state' | 'message'>> {
    const { mesh, clock, completion } = this.#node
    const record = job.record as SpreadRecord
    if (record.kind !== SPREAD_KIND || record.submitter !== mesh.peer)
      throw new InvalidParametersError(`job ${record.job} is not one that mesh python has submitted to this node`)
    const { data: report, error } = reportSchema.safeParse(request)
    if (report === undefined) throw new InvalidParametersError(`"${error.issues[0]!.path.join('.')}": ${error.issues[0]!.message}`)
    const { end, message, lines } = report
    const watched = this.#watchedOf(job)
    watched.heardAt = clock.now()
    watched.division = report.division ?? watched.division
    if (job.result === undefined)
      for (const line of lines) job.add({ type: 'log', level: 'info', message: `mesh: ${line}`, node: mesh.peer })
    if (end !== undefined) await completion.conclude(job, this.#resultOf(job, end, message))
    const isLive = job.result === undefined && end === undefined
    const certificate =
      request.certify && isLive ? Buffer.from(mesh.certifyTrainer(record.spec.link, LINK_LIFETIME_MS)).toString('base64') : undefined
    return {
      trainers: isLive ? this.#trainersOf(job) : [],
      relays: relaysFor(mesh, record.spec.link),
      ...(certificate !== undefined && { admission: { mesh: mesh.name, certificate, listen: workerAddresses(mesh) } })
    }
  }

  #watchedOf(job: LocalJob): Watched {
    if (!this.#watched.has(job)) this.#watched.set(job, { heardAt: this.#node.clock.now(), workers: new Map() })
    return this.#watched.get(job)!
  }

  #resultOf(job: LocalJob, state: NonNullable<SpreadRequest['end']>, message: string): ReturnType<typeof ended> {
    const division = this.#watchedOf(job).division ?? job.coordinator?.status().division
    return { ...ended(state, message), ...(division && { division }) }
  }

  /** Every node asks the coordinator for a job's status. One that has moved knows nothing, so the figures are repeated. */
  #passOnDivisions(): void {
    for (const job of this.#node.jobs.values()) {
      const division = this.#watched.get(job)?.division
      if (division === undefined || job.result !== undefined) continue
      this.#node.runtime
        .at(Coordinator, job.record.job)
        .call('divided', division, { deadline: CHECK_INTERVAL_MS })
        // The next round repeats it.
        .catch(() => {})
    }
  }

  /** Returns the workers that have answered, and asks the others without waiting for them. */
  #trainersOf(job: LocalJob): SpreadTrainer[] {
    const { mesh, queue, runtime, clock } = this.#node
    const { workers } = this.#watchedOf(job)
    const slots = queue.share(job).slots.filter(({ isOwn }) => isOwn)
    return slots.flatMap(({ node, device }) => {
      const slot = `${node}/${device}`
      const known = workers.get(slot) ?? { askedAt: 0, isAsking: false, answer: null }
      workers.set(slot, known)
      if (!known.isAsking && (known.answer === null || clock.now() - known.askedAt > REFRESH_MS)) {
        Object.assign(known, { isAsking: true, askedAt: clock.now() })
        void runtime
          .at(SpreadWorker, `${job.record.job}/${slot}`, { node })
          .call('describe', null, { deadline: DESCRIBE_TIMEOUT_MS })
          // The worker is starting or gone. A connection that it already has does not depend on this answer.
          .catch(() => null)
          .then(answer => Object.assign(known, { isAsking: false, answer }))
      }
      if (known.answer === null) return []
      const { trainer, endpoints } = known.answer
      const host = mesh.hostName(node)
      return { trainer, endpoints, name: `${device} of ${host}`, host, relays: mesh.relaysOf(trainer) }
    })
  }

  /** The link runs on its user's machine, which need not be a member. */
  #dismissLink({ spec: { link } }: SpreadRecord): void {
    const { host } = this.#node.mesh
    host.authority.dismissTrainer(link)
    if (host.certificate(link)?.leaf.role === 'trainer') void host.disconnect(link)
  }

  #endAbandoned(): void {
    const { mesh, jobs, clock, completion, logger } = this.#node
    for (const job of jobs.values()) {
      const { kind, submitter } = job.record
      if (kind === SPREAD_KIND && job.result !== undefined) this.#dismissLink(job.record as SpreadRecord)
      if (kind !== SPREAD_KIND || job.result !== undefined || job.ending) continue
      const watched = this.#watchedOf(job)
      const isOthers = submitter !== mesh.peer && (job.coordinator === undefined || mesh.alive({ withClients: true }).includes(submitter!))
      if (isOthers) watched.heardAt = clock.now()
      if (clock.now() - watched.heardAt < scaledByLoad(SILENCE_MS)) continue
      job.ending = true
      completion
        .conclude(job, this.#resultOf(job, 'stopped', ABANDONED))
        .catch(error => logger.error(`cannot end job ${job.record.job}: ${error.message}`))
    }
  }
}
