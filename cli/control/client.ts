import type { ActorService, RecoverOptions, Recovery } from '../../actors/runtime/index.ts'
import {
  type CallOptions,
  type FileOptions,
  type JobEvent,
  type JobFile,
  type JobRecovery,
  type JobSpec,
  type JobStatus,
  type LinkReport,
  type MeasureLinksOptions,
  type NodeService,
  type NodeStatus,
  type RetentionSettings,
  type RetentionStatus,
  restoreNaN
} from '../../actors/training/service-types.ts'
import { NotFoundError, VersionError } from '../../common/index.ts'
import { Transport } from '../../web/client/index.ts'
import { ActorClient } from './actor-client.ts'

/** Implements the node service by calling the control socket of a node in another process. */
export class ControlClient implements NodeService {
  readonly actors: ActorService
  readonly #node: Transport

  /** @param socket - path of the control socket */
  constructor(socket: string) {
    this.#node = new Transport(socket)
    this.actors = new ActorClient(this.#node)
  }

  /** @throws UnreachableError if nothing responds on the socket */
  async ping(options: CallOptions & { timeout?: number } = {}): Promise<{ pid: number }> {
    return this.#node.json({ method: 'GET', path: '/ping', timeout: 2000, ...options })
  }

  async status(options?: CallOptions): Promise<NodeStatus> {
    const status = await this.#node.json<NodeStatus>({ method: 'GET', path: '/status', ...options })
    return { ...status, jobs: status.jobs.map(restoreNaN) }
  }

  measureLinks({ signal, ...body }: MeasureLinksOptions = {}): Promise<LinkReport> {
    return this.#node.json({ method: 'POST', path: '/links', body, signal })
  }

  submit(spec: JobSpec, options?: CallOptions): Promise<{ job: string; warnings: string[] }> {
    return this.#node.json({ method: 'POST', path: '/jobs', body: spec, ...options })
  }

  async jobs(options?: CallOptions): Promise<JobStatus[]> {
    return (await this.#node.json<JobStatus[]>({ method: 'GET', path: '/jobs', ...options })).map(restoreNaN)
  }

  async job(id: string, options?: CallOptions): Promise<JobStatus> {
    return restoreNaN(await this.#node.json<JobStatus>({ method: 'GET', path: `/jobs/${encodeURIComponent(id)}`, ...options }))
  }

  async *follow(id: string, options: CallOptions & { from?: number; live?: boolean; times?: boolean } = {}): AsyncGenerator<JobEvent> {
    const { from = 0, live = true, signal } = options
    const path = `/jobs/${encodeURIComponent(id)}/events?from=${from}&live=${live}${options.times ? '&times=true' : ''}`
    for await (const event of this.#node.lines<JobEvent>({ method: 'GET', path, signal })) yield restoreNaN(event)
  }

  async stop(id: string, options?: CallOptions): Promise<void> {
    await this.#node.json({ method: 'POST', path: `/jobs/${encodeURIComponent(id)}/stop`, ...options })
  }

  files(id: string, options?: CallOptions): Promise<JobFile[]> {
    return this.#node.json({ method: 'GET', path: `/jobs/${encodeURIComponent(id)}/files`, ...options })
  }

  async *file(id: string, name: string, { purpose, ...options }: FileOptions = {}): AsyncGenerator<Uint8Array> {
    const path = `/jobs/${encodeURIComponent(id)}/files/${encodeURIComponent(name)}${purpose === undefined ? '' : `?purpose=${purpose}`}`
    yield* this.#node.bytes({ method: 'GET', path, ...options })
  }

  pin(id: string, options?: CallOptions): Promise<{ job: string; warnings: string[] }> {
    return this.#retain({ method: 'POST', path: `/jobs/${encodeURIComponent(id)}/pin`, ...options })
  }

  unpin(id: string, options?: CallOptions): Promise<{ job: string; warnings: string[] }> {
    return this.#retain({ method: 'POST', path: `/jobs/${encodeURIComponent(id)}/unpin`, ...options })
  }

  markFetched(id: string, options?: CallOptions): Promise<{ job: string }> {
    return this.#retain({ method: 'POST', path: `/jobs/${encodeURIComponent(id)}/fetched`, ...options })
  }

  removeJob(id: string, { force, signal }: CallOptions & { force?: boolean } = {}): Promise<{ job: string; warnings: string[] }> {
    return this.#retain({ method: 'POST', path: `/jobs/${encodeURIComponent(id)}/remove`, body: { force }, signal })
  }

  retention(change?: Partial<RetentionSettings>, options?: CallOptions): Promise<RetentionStatus> {
    return this.#retain({
      ...(change === undefined ? { method: 'GET' } : { method: 'POST', body: change }),
      path: '/retention',
      ...options
    })
  }

  /** Makes a call about retention. @throws VersionError if the node's release does not have the route */
  async #retain<T>(call: Parameters<Transport['json']>[0]): Promise<T> {
    try {
      return await this.#node.json<T>(call)
    } catch (cause) {
      if (!(cause instanceof NotFoundError && cause.message.includes(`has no ${call.method} `))) throw cause
      throw new VersionError('the node on this machine runs a release that cannot pin or remove jobs; restart it with this release', {
        cause
      })
    }
  }

  async invite({ ttl, signal }: CallOptions & { ttl: number }): Promise<string> {
    const { invite } = await this.#node.json<{ invite: string }>({ method: 'POST', path: '/invite', body: { ttl }, signal })
    return invite
  }

  async revoke(member: string, options?: CallOptions): Promise<string> {
    const path = `/members/${encodeURIComponent(member)}/revoke`
    const { peer } = await this.#node.json<{ peer: string }>({ method: 'POST', path, ...options })
    return peer
  }

  recover(actor: string, { force, signal }: RecoverOptions): Promise<Recovery> {
    return this.#node.json({ method: 'POST', path: `/actors/${encodeURIComponent(actor)}/recover`, body: { force }, signal })
  }

  recoverJob(job: string, { force, signal }: CallOptions & { force: boolean }): Promise<JobRecovery> {
    return this.#node.json({ method: 'POST', path: `/jobs/${encodeURIComponent(job)}/recover`, body: { force }, signal })
  }

  async leave(options?: CallOptions): Promise<void> {
    await this.#node.json({ method: 'POST', path: '/leave', ...options })
  }

  /** Does nothing, because every call has its own connection. */
  async close(): Promise<void> {}
}
