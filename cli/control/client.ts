import type { ActorService } from '../../actors/index.ts'
import { GradmeshError } from '../../common/index.ts'
import type {
  AccessService,
  BackupItem,
  BackupOptions,
  BackupPart,
  Caller,
  CallOptions,
  FileOptions,
  FollowOptions,
  JobEvent,
  JobSpec,
  JobStatus,
  NodeService,
  NodeStatus,
  OutputOptions,
  OutputPiece,
  Role
} from '../../node/service-types.ts'
import { restoreNaN } from '../../node/service-types.ts'
import { type Endpoint, MAX_STATE_LINE_LENGTH, OWNER_VARIABLE, Transport } from '../../web/client/index.ts'
import { accessClient } from './access-client.ts'
import { actorClient } from './actor-client.ts'

const jobPath = (id: string): string => `/jobs/${encodeURIComponent(id)}`

/** Implements the node service by calling the control socket or the HTTP server of a node in another process. */
export class ControlClient implements NodeService {
  readonly actors: ActorService
  readonly access: AccessService
  readonly #endpoint: Endpoint
  readonly #node: Transport

  /** @param endpoint - the path of a control socket, or the address and the token of a server */
  constructor(endpoint: Endpoint, caller = callerOfProcess()) {
    this.#endpoint = endpoint
    this.#node = new Transport(endpoint, caller)
    this.actors = actorClient(this.#node)
    this.access = accessClient(this.#node)
  }

  get isRemote(): boolean {
    return this.#node.isRemote
  }

  /** Returns what this client may do. */
  async role(options?: CallOptions): Promise<Role> {
    return (this.isRemote ? (await this.#get<{ role?: Role }>('/server', options)).role : undefined) ?? 'admin'
  }

  /** Returns a client whose calls the node attributes to a person, and limits to that person's role. */
  onBehalfOf(caller: Caller): ControlClient {
    return new ControlClient(this.#endpoint, caller)
  }

  /** @throws UnreachableError if nothing responds on the socket */
  async ping(options: CallOptions & { timeout?: number } = {}): Promise<{ pid: number; version?: string }> {
    return this.#node.json({ method: 'GET', path: '/ping', timeout: 2000, ...options })
  }

  status: NodeService['status'] = async options => {
    const status = await this.#get<NodeStatus>('/status', options)
    return { ...status, jobs: status.jobs.map(restoreNaN) }
  }

  measureLinks: NodeService['measureLinks'] = ({ signal, ...body } = {}) => this.#post('/links', { body, signal })
  submit: NodeService['submit'] = async (spec, { upload, signal } = {}) => {
    if (!this.isRemote || upload !== undefined) return await this.#submit(spec, upload, signal)
    const { withUpload } = await import('../upload/job.ts')
    const packed = await withUpload(spec as JobSpec, signal)
    const submitted = await this.#submit(packed.spec, packed.upload, signal).catch(error => {
      const isAboutData = error instanceof GradmeshError && /outside this node's data roots|there is no file or folder/.test(error.message)
      if (isAboutData && !spec.shareData) error.message += '; to upload data from this machine, pass --share-data'
      throw error
    })
    return { ...submitted, warnings: [...(packed.warnings ?? []), ...submitted.warnings] }
  }

  jobs: NodeService['jobs'] = async options => (await this.#get<JobStatus[]>('/jobs', options)).map(restoreNaN)
  job: NodeService['job'] = async (id, options) => restoreNaN(await this.#get<JobStatus>(jobPath(id), options))
  stop: NodeService['stop'] = async (id, options) => void (await this.#post(`${jobPath(id)}/stop`, options))
  files: NodeService['files'] = (id, options) => this.#get(`${jobPath(id)}/files`, options)

  async *follow(id: string, options: FollowOptions = {}): AsyncGenerator<JobEvent> {
    const { from = 0, live = true, signal } = options
    const since = Object.entries(options.since ?? {}).map(([node, time]) => `&since=${encodeURIComponent(node)}:${time}`)
    const path = `${jobPath(id)}/events?from=${from}&live=${live}${options.times ? '&times=true' : ''}${since.join('')}`
    for await (const event of this.#node.lines<JobEvent>({ method: 'GET', path, signal })) yield restoreNaN(event)
  }

  async *output(id: string, { signal, range }: OutputOptions = {}): AsyncGenerator<OutputPiece> {
    const query = range ? `?${new URLSearchParams({ ...range, from: String(range.from), to: String(range.to) })}` : ''
    yield* this.#node.lines<OutputPiece>({ method: 'GET', path: `${jobPath(id)}/output${query}`, signal })
  }

  async *file(id: string, name: string, { purpose, offset, ...options }: FileOptions = {}): AsyncGenerator<Uint8Array> {
    const path = `${jobPath(id)}/files/${encodeURIComponent(name)}${purpose === undefined ? '' : `?purpose=${purpose}`}`
    yield* this.#node.bytes({ method: 'GET', path, ...options }, offset)
  }

  async locateFile(id: string, name: string, options?: CallOptions): ReturnType<Required<NodeService>['locateFile']> {
    return this.isRemote ? {} : await this.#get(`${jobPath(id)}/paths/${encodeURIComponent(name)}`, options)
  }

  spread: Required<NodeService>['spread'] = (id, body, options) => this.#post(`${jobPath(id)}/spread`, { ...options, body })
  pin: NodeService['pin'] = (id, options) => this.#post(`${jobPath(id)}/pin`, options)
  unpin: NodeService['unpin'] = (id, options) => this.#post(`${jobPath(id)}/unpin`, options)
  markFetched: NodeService['markFetched'] = (id, options) => this.#post(`${jobPath(id)}/fetched`, options)
  removeJob: NodeService['removeJob'] = (id, { force, signal } = {}) => this.#post(`${jobPath(id)}/remove`, { body: { force }, signal })
  retention: NodeService['retention'] = (body, options) =>
    body === undefined ? this.#get('/retention', options) : this.#post('/retention', { body, ...options })

  invite: NodeService['invite'] = async ({ ttl, once, short, signal }) =>
    (await this.#post<{ invite: string }>('/invite', { body: { ttl, once, short }, signal })).invite
  invites: NodeService['invites'] = options => this.#get('/invites', options)
  withdrawInvite: NodeService['withdrawInvite'] = (invite, options) => this.#post('/invites/withdraw', { body: { invite }, ...options })
  rotateKey: NodeService['rotateKey'] = (key, options) => this.#post('/key/rotate', { body: { key }, ...options })
  allowRequirements: NodeService['allowRequirements'] = options => this.#post('/allow/requirements', options)
  drain: NodeService['drain'] = (member, { signal, ...body } = {}) =>
    this.#post(`/members/${encodeURIComponent(member)}/drain`, { body, signal })
  revokeMember: NodeService['revokeMember'] = (member, { rollBack = false, signal } = {}) =>
    this.#post(`/members/${encodeURIComponent(member)}/revoke?rollBack=${rollBack}`, { signal })
  recover: NodeService['recover'] = (actor, { force, signal }) =>
    this.#post(`/actors/${encodeURIComponent(actor)}/recover`, { body: { force }, signal })
  resources: NodeService['resources'] = options => this.#get('/resources', options)
  stacks: NodeService['stacks'] = (id, options) => this.#post(`${jobPath(id)}/stacks`, options)
  recoverJob: NodeService['recoverJob'] = (id, { force, signal }) => this.#post(`${jobPath(id)}/recover`, { body: { force }, signal })

  async *backup({ results = false, signal }: BackupOptions = {}): AsyncGenerator<BackupItem> {
    const call = { method: 'GET', path: `/backup?results=${results}`, maxLine: MAX_STATE_LINE_LENGTH, signal } as const
    for await (const line of this.#node.lines<{ warning: string } | { bytes: string; counts: BackupPart['counts'] }>(call))
      yield 'bytes' in line ? { ...line, bytes: Buffer.from(line.bytes, 'base64') } : line
  }

  restore: NodeService['restore'] = (body, { replace = false, signal } = {}) => this.#post(`/restore?replace=${replace}`, { body, signal })
  leave: NodeService['leave'] = async options => void (await this.#post('/leave', options))

  /** Does nothing, because every call has its own connection. */
  async close(): Promise<void> {}

  #submit(spec: object, upload: AsyncIterable<Uint8Array> | undefined, signal: AbortSignal | undefined): ReturnType<NodeService['submit']> {
    if (upload === undefined) return this.#post('/jobs', { body: spec, signal })
    async function* stream(archive: AsyncIterable<Uint8Array>): AsyncGenerator<Uint8Array> {
      yield Buffer.from(`${JSON.stringify(spec)}\n`)
      yield* archive
    }
    return this.#node.json({ method: 'POST', path: '/submissions', stream: stream(upload), signal })
  }

  #get<T>(path: string, options?: CallOptions): Promise<T> {
    return this.#node.json({ method: 'GET', path, ...options })
  }

  #post<T>(path: string, options?: CallOptions & { body?: unknown }): Promise<T> {
    return this.#node.json({ method: 'POST', path, ...options })
  }
}

function callerOfProcess(): Caller | undefined {
  const name = process.env[OWNER_VARIABLE]
  return name ? { name, role: 'admin' } : undefined
}
