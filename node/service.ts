import { type ActorService, type Deployments, parseAddress, type RecoverOptions, type Recovery } from '../actors/index.ts'
import { InvalidParametersError, NotFoundError } from '../common/index.ts'
import { collectMachineUse, drainStatus, featuresOf, JobService, type NodeAgent, releaseOf, version } from '../jobs/index.ts'
import { OTHER_PROGRAM } from '../jobs/types.ts'
import type { RecentDelay } from '../jobs/worker-process/index.ts'
import { type LinkReport, LinkTester, type LinkTesterInit, type MeasureLinksOptions } from '../mesh/index.ts'
import { ScriptWatch, type SpreadRequest, type SpreadView } from '../training/spread/index.ts'
import { PYTHON_FEATURE } from '../training/torchrun/index.ts'
import type { Access } from './access/access.ts'
import { Backups } from './backup.ts'
import { memberNamed } from './member-named.ts'
import type {
  BackupItem,
  BackupOptions,
  CallOptions,
  DrainOptions,
  InviteInfo,
  JobStatus,
  MemberStatus,
  NodeService,
  NodeStatus,
  NodeUse,
  RestoreOptions,
  RestoreResult,
  Revocation,
  SubmitOptions
} from './service-types.ts'
import type { Uploads } from './uploads.ts'

export type ServiceInit = NodeAgent['components'] &
  LinkTesterInit & { actors: ActorService; access: Access; uploads: Uploads; deployments: Deployments; node: string; delay: RecentDelay }

/** Implements the API that a node offers to the `mesh` command and to programs on the same machine. */
export class Service extends JobService<JobStatus> implements Omit<NodeService, 'leave' | 'close'> {
  readonly actors: ActorService
  readonly access: Access
  readonly #init: ServiceInit
  readonly #links: LinkTester
  readonly #backups: Backups
  readonly #scripts: ScriptWatch

  constructor(init: ServiceInit) {
    super(init)
    this.#init = init
    this.actors = init.actors
    this.access = init.access
    this.#links = new LinkTester(init)
    this.#backups = new Backups(init, init.deployments.backup)
    this.#scripts = new ScriptWatch(init)
  }

  async spread(id: string, request: SpreadRequest): Promise<SpreadView> {
    const job = this.#init.jobs.get(id)
    if (job === undefined) throw new NotFoundError(`no job has the id ${id.slice(0, 64)}`)
    const view = await this.#scripts.answer(job, request)
    const waits = this.#init.queue.waits(job)
    const { state, message = '' } =
      job.result ?? (waits === undefined ? { state: 'running' as const } : { state: 'waiting' as const, message: waits })
    return { ...view, state, message: this.withHostNames(message) }
  }

  override submit(spec: unknown, options: SubmitOptions = {}): Promise<{ job: string; warnings: string[] }> {
    return this.#init.uploads.submit(spec, options)
  }

  async status(): Promise<NodeStatus> {
    const { mesh, delay, node, retention, shareSubmitter } = this.#init
    const self = mesh.capabilities(mesh.peer)
    return {
      node,
      peer: mesh.peer,
      mesh: mesh.name,
      version,
      addresses: mesh.addresses(),
      members: this.#members(),
      devices: self?.devices ?? [],
      fabrics: self?.fabrics ?? [],
      trainers: await this.workers(),
      spares: await this.#init.workers.spares.status(),
      eventLoopDelay: delay.read(),
      jobs: await this.jobs(),
      usage: this.#init.usage.people(),
      ...(shareSubmitter.progress.size > 0 && { sharing: [...shareSubmitter.progress] }),
      wantedDevices: this.#init.queue.wantedDevices(),
      waiting: mesh.isWaiting(),
      problems: [...mesh.problems(), ...(await retention.warnings())]
    }
  }

  resources(): Promise<NodeUse[]> {
    return collectMachineUse(this.#init)
  }

  measureLinks(options?: MeasureLinksOptions): Promise<LinkReport> {
    return this.#links.measure(options)
  }

  withHostNames(message: string): string {
    return this.#init.mesh.withHostNames(message)
  }

  async invite({ ttl, once, short }: CallOptions & { ttl: number; once?: boolean; short?: boolean }): Promise<string> {
    return this.#init.mesh.invite({ ttl, once, short })
  }

  async invites(): Promise<InviteInfo[]> {
    return this.#init.mesh.invites.list()
  }

  async withdrawInvite(invite: string, { signal }: CallOptions = {}): Promise<{ id: string; warnings: string[] }> {
    const { mesh } = this.#init
    const { id, warnings } = await mesh.invites.withdraw(invite, signal)
    return { id, warnings: warnings.map(mesh.withHostNames) }
  }

  async rotateKey(key: string, { signal }: CallOptions = {}): Promise<{ certificate: string; warnings: string[] }> {
    const { mesh, deployments } = this.#init
    const signers = deployments.names.list().flatMap(({ versions }) => versions.map(({ by }) => by))
    const { certificate, warnings } = await mesh.key.rotate(key, { signers, signal })
    return { certificate: Buffer.from(certificate).toString('base64'), warnings: warnings.map(mesh.withHostNames) }
  }

  async drain(member: string, { deadline, undo = false }: DrainOptions = {}): Promise<{ peer: string; host: string }> {
    const { mesh, drains } = this.#init
    if (typeof undo !== 'boolean') throw new InvalidParametersError('"undo" must be true or false')
    if (deadline !== undefined && !(Number.isSafeInteger(deadline) && deadline >= 0))
      throw new InvalidParametersError(`the deadline must be a whole number of milliseconds, not ${JSON.stringify(deadline)}`)
    const members = this.#members().flatMap(({ peer, state }) => (state === 'left' ? [] : [peer]))
    const peer = memberNamed(members, member, mesh.hostName)
    if (!members.includes(peer)) throw new NotFoundError(`${mesh.hostName(peer)} is not a member of this mesh`)
    const drain = { since: Date.now(), ...drains.get(peer), ...(deadline !== undefined && { deadline: Date.now() + deadline }) }
    drains.set(peer, undo ? undefined : drain)
    return { peer, host: mesh.hostName(peer) }
  }

  async allowRequirements(): Promise<{ host: string }> {
    const { mesh, kinds, environments, directory } = this.#init
    environments.allow()
    // Other nodes give this one a job as soon as they see the features, so it must know the job by then.
    directory.readRecords()
    mesh.publishCapabilities({ features: [...new Set([...(mesh.capabilities(mesh.peer)?.features ?? []), ...featuresOf(kinds)])] })
    return { host: mesh.hostName(mesh.peer) }
  }

  async revokeMember(member: string, { rollBack = false }: { rollBack?: boolean } = {}): Promise<Revocation> {
    const { mesh, deployments, jobs } = this.#init
    const peer = memberNamed(mesh.knownNodes(), member, mesh.hostName)
    if (peer === mesh.peer) throw new InvalidParametersError('a node cannot revoke itself; run mesh leave to remove it')
    const isRevoked = (node: string): boolean => mesh.host.authority.revoked(node) !== undefined
    const revoke = (): void => {
      // A second revocation would have a later time, which would make certificates valid that the node has issued since the first.
      if (!isRevoked(peer)) mesh.revoke(peer)
    }
    const left = await deployments.takeOver({ peer, rollBack, isRevoked, revoke })
    const unfinished = [...jobs.values()].filter(({ record, result }) => record.submitter === peer && result === undefined)
    const warnings = [...left.warnings.map(mesh.withHostNames), ...this.access.leftBy(peer, rollBack)]
    return { peer, rolledBack: rollBack, ...left, jobs: unfinished.map(({ record }) => record.job), warnings }
  }

  async recover(actor: string, options: RecoverOptions): Promise<Recovery> {
    return await this.#init.runtime.recover(parseAddress(actor), options)
  }

  backup(options: BackupOptions = {}): AsyncIterable<BackupItem> {
    return this.#backups.backup(options)
  }

  restore(part: Uint8Array, options: RestoreOptions = {}): Promise<RestoreResult> {
    return this.#backups.restore(part, options)
  }

  #members(): MemberStatus[] {
    const { mesh } = this.#init
    const absent = mesh.absent().map(member => ({ ...member, state: 'dead' as const }))
    return [...mesh.members(), ...absent].map((m): MemberStatus => {
      const c = mesh.capabilities(m.peer)
      const relay = mesh.host.relayOf(m.peer)
      const drain = this.#init.drains.get(m.peer)
      const isLive = m.state === 'alive' || m.state === 'suspect'
      const state = m.state === 'dead' && mesh.host.authority.revoked(m.peer) !== undefined ? 'left' : m.state
      return {
        peer: m.peer,
        host: mesh.hostName(m.peer),
        ...(c?.node === undefined ? {} : { node: c.node }),
        ...(c?.hostname === undefined ? {} : { hostname: c.hostname }),
        ...(c === undefined ? {} : { release: releaseOf(mesh, m.peer), python: c.features?.includes(PYTHON_FEATURE) === true }),
        state,
        ...(state === 'dead' && mesh.hasStopped(m.peer) && { stopped: true as const }),
        addresses: m.addresses,
        ...(c?.relays !== undefined && { behindNat: true as const }),
        ...(relay !== undefined && { relay }),
        ...(c?.storageFault !== undefined && isLive && { storageFault: c.storageFault }),
        ...(drain !== undefined && { drain: drainStatus(this.#init, m.peer, drain) }),
        self: m.peer === mesh.peer,
        devices:
          c?.devices.map(d => ({ ...d, free: c.free.includes(d.id), ...(c.held?.[d.id] === OTHER_PROGRAM && { filled: true }) })) ?? [],
        fabrics: c?.fabrics ?? [],
        labels: c?.labels ?? {}
      }
    })
  }
}
