/**
 * Turns a running mesh into a sequence of parts, and applies such parts to another mesh. The parts come in the order in which they must be
 * restored. Fenced actors precede their code, so that no timer fires and no call is answered while some of them are still missing.
 */
import { z } from 'zod'
import { decodeValue, encodeValue } from '../actors/client.ts'
import { type ActorEntry, type DeploymentBackup, entrySchema, type Runtime } from '../actors/index.ts'
import { AbortedError, checkFormatVersion, MalformedError } from '../common/index.ts'
import { filePieceSchema, JobBackup, type NodeAgent, savedJobSchema, totalsSchema } from '../jobs/index.ts'
import type { Mesh } from '../mesh/index.ts'
import type { BackupItem, BackupOptions, BackupPart, RestoreOptions, RestoreResult } from './service-types.ts'

const PART_FORMAT = 1
/** A part of actors ends when it has this many actors or bytes. */
const PART_ACTORS = 2000
const PART_BYTES = 1024 * 1024
const PART_JOBS = 20

const bytes = z.custom<Uint8Array>(value => value instanceof Uint8Array)
const partSchema = z.discriminatedUnion('kind', [
  z.object({ kind: z.literal('actors'), actors: z.array(entrySchema) }),
  z.object({ kind: z.literal('policy'), policy: bytes }),
  z.object({ kind: z.literal('bundle'), version: z.string(), envelope: bytes, code: bytes }),
  z.object({ kind: z.literal('deployment'), name: z.string(), record: bytes }),
  /** The addresses of the fenced actors whose run loops must be started. */
  z.object({ kind: z.literal('loops'), addresses: z.array(z.string()) }),
  z.object({ kind: z.literal('retention'), settings: z.record(z.string(), z.number()) }),
  /** The device time of ended jobs by person, for each mesh in which they ran. */
  z.object({ kind: z.literal('usage'), totals: z.record(z.string().max(128), totalsSchema) }),
  z.object({ kind: z.literal('jobs'), jobs: z.array(savedJobSchema) }),
  filePieceSchema.extend({ kind: z.literal('file') })
])
type Content = z.infer<typeof partSchema>

export class Backups {
  readonly #mesh: Mesh
  readonly #runtime: Runtime
  readonly #deployments: DeploymentBackup
  readonly #jobs: JobBackup
  readonly #usage: NodeAgent['components']['usage']

  constructor(node: NodeAgent['components'], deployments: DeploymentBackup) {
    this.#mesh = node.mesh
    this.#runtime = node.runtime
    this.#deployments = deployments
    this.#jobs = new JobBackup(node)
    this.#usage = node.usage
  }

  /** See `NodeService.backup`. */
  async *backup({ results = false, signal }: BackupOptions): AsyncGenerator<BackupItem> {
    const { inventory } = this.#runtime
    const loops: string[] = []
    for await (const actors of batches(inventory.export({ only: 'fenced', signal }))) {
      for (const { address, runs } of actors) if (runs) loops.push(address)
      yield part({ kind: 'actors', actors }, { actors: actors.length })
    }
    // The code is read after the states, so that it knows every version of their schemas.
    await this.#catchUp(signal)
    yield* this.#code(signal)
    for await (const actors of batches(inventory.export({ only: 'soft', signal })))
      yield part({ kind: 'actors', actors }, { actors: actors.length })
    // A run loop that started earlier could change a soft actor before its state is restored.
    for (const addresses of slices(loops, PART_ACTORS)) yield part({ kind: 'loops', addresses })
    const settings = this.#jobs.settings()
    if (settings !== undefined) yield part({ kind: 'retention', settings: { ...settings } })
    const { jobs, warnings } = this.#jobs.jobs(results)
    // The totals are restored before the jobs that they include, which would otherwise be counted again.
    const totals = this.#usage.backup()
    if (Object.keys(totals).length > 0) yield part({ kind: 'usage', totals })
    for (const warning of warnings) yield { warning }
    for (const some of slices(jobs, PART_JOBS)) yield part({ kind: 'jobs', jobs: some }, { jobs: some.length })
    for (const { job } of jobs.filter(({ withFiles }) => withFiles)) {
      for await (const piece of this.#jobs.files(job, signal)) yield part({ kind: 'file', ...piece }, { files: piece.offset === 0 ? 1 : 0 })
    }
  }

  /** See `NodeService.restore`. */
  async restore(encoded: Uint8Array, { replace = false, signal }: RestoreOptions): Promise<RestoreResult> {
    const content = decodePart(encoded)
    const keptUnless = (restored: boolean, what: string) => ({ kept: restored ? [] : [what], withoutCode: [] })
    switch (content.kind) {
      case 'actors': {
        const { kept, withoutCode } = await this.#runtime.inventory.import(content.actors, { replace, signal })
        return { kept, withoutCode }
      }
      case 'policy':
        return keptUnless(await this.#deployments.restorePolicy(content.policy, replace), 'the policy')
      case 'deployment':
        return keptUnless(await this.#deployments.restoreDeployment(content, replace), `the deployment ${content.name}`)
      case 'retention':
        return keptUnless(this.#jobs.restoreSettings(content.settings, replace), 'the retention settings')
      case 'loops':
        return { kept: [], withoutCode: await this.#runtime.inventory.startLoops(content.addresses, { signal }) }
      case 'bundle':
        await this.#deployments.restoreBundle(content, signal)
        break
      case 'usage':
        this.#usage.restore(content.totals)
        break
      case 'jobs':
        for (const job of content.jobs) this.#jobs.restoreJob(job)
        break
      case 'file':
        await this.#jobs.restoreFile(content)
        break
    }
    return { kept: [], withoutCode: [] }
  }

  async *#code(signal: AbortSignal | undefined): AsyncGenerator<BackupItem> {
    const policy = this.#deployments.policy()
    if (policy !== undefined) yield part({ kind: 'policy', policy })
    const deployments = this.#deployments.deployments()
    for (const version of new Set(deployments.flatMap(({ versions }) => versions))) {
      const bundle = await this.#deployments.bundle(version, signal).catch((error: Error) => error)
      if (!(bundle instanceof Error)) yield part({ kind: 'bundle', ...bundle })
      else if (signal?.aborted || deployments.some(({ current }) => current === version)) throw bundle
      else yield { warning: `an earlier version of a deployment is left out: ${bundle.message}` }
    }
    for (const { name, record } of deployments) yield part({ kind: 'deployment', name, record }, { deployments: 1 })
  }

  /** Fetches the records that have not reached this node yet. A change may have been acknowledged by any member. */
  async #catchUp(signal: AbortSignal | undefined): Promise<void> {
    const mesh = this.#mesh
    for (const peer of mesh.alive().filter(peer => peer !== mesh.peer)) {
      if (signal?.aborted) throw new AbortedError('the backup was aborted')
      await this.#runtime.inventory.retry(async () => {
        if (mesh.alive().includes(peer)) await mesh.records.compare(peer, { signal })
      }, signal)
    }
  }
}

function part(content: Content, counts: BackupPart['counts'] = {}): BackupPart {
  return { bytes: encodeValue({ format: PART_FORMAT, ...content }, 'part of a backup', Number.POSITIVE_INFINITY), counts }
}

/** @throws MalformedError */
function decodePart(encoded: Uint8Array): Content {
  const value = decodeValue(encoded, 'part of a backup')
  checkFormatVersion('the backup', (value as { format?: unknown } | null | undefined)?.format, PART_FORMAT)
  const { data, error } = partSchema.safeParse(value)
  if (error === undefined) return data
  throw new MalformedError(`a part of the backup is invalid, ${error.issues[0]!.path.join('.')}: ${error.issues[0]!.message}`)
}

async function* batches(entries: AsyncIterable<ActorEntry>): AsyncGenerator<ActorEntry[]> {
  let batch: ActorEntry[] = []
  let size = 0
  for await (const entry of entries) {
    size += entry.bytes.length
    if (batch.push(entry) < PART_ACTORS && size < PART_BYTES) continue
    yield batch
    batch = []
    size = 0
  }
  if (batch.length > 0) yield batch
}

function* slices<T>(items: T[], size: number): Generator<T[]> {
  for (let at = 0; at < items.length; at += size) yield items.slice(at, at + size)
}
