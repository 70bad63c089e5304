import { randomBytes } from 'node:crypto'
import { join } from 'node:path'
import { AbortedError, InvalidParametersError, OverloadedError } from '../../common/index.ts'
import { REVISION_FILE, readRevision, revisionOf } from '../../files/projects/index.ts'
import { Job } from '../actors.ts'
import { describeOutdated, kindFeatures, kindNamed, releaseOf, supports } from '../compatibility.ts'
import { oneLossPauses, votersOf } from '../coordinator/group.ts'
import { idleEvent } from '../events/idle-nodes.ts'
import { uploadFolderOf } from '../files/upload-folder.ts'
import type { EligibleDevice, JobKind } from '../kind.ts'
import { type After, readinessOf } from '../queue/after-core.ts'
import { type Demand, demandOf } from '../queue/job-queue.ts'
import { namesOf } from '../queue/node-names.ts'
import { capacity, describeLayout, describeReplicas, nodesFor, serves } from '../queue/plan-core.ts'
import type { QueueSlot } from '../queue/types.ts'
import { type AnyJobRecord, DEFAULT_KIND, RECORD_TTL_MS, type Scheduling, TRUSTED_NETWORK_FEATURE } from '../records.ts'
import { changesSince, describeShared } from '../shared/submission.ts'
import type { Caller } from '../types.ts'
import { version } from '../version.ts'
import type { AgentComponents } from './agent.ts'
import { recordConsent } from './data-consent.ts'
import { awaitCheck } from './findings.ts'
import { jobNamed, type LocalJob } from './local-job.ts'
import { checkConfinedFiles, checkConfinedJob, localCaller } from './owners.ts'

/** How long a submission waits for the job's actor to store the record. */
const STORE_TIMEOUT_MS = 10_000

/** Where a job comes from. */
export interface JobOrigin {
  caller?: Caller | undefined
  /** The job's id, if the specification already names its upload folder. */
  job?: string
  /** Stores the job's upload and returns its size. It is called only once the specification has passed its checks. */
  receive?(): Promise<number>
  /** Files and folders of the node that the job may name although its owner is no admin. */
  readable?: string[] | undefined
  /** Called just before the job is published. If it returns the id of another job, that one takes its place, and this one is dropped. */
  claim?(job: string, record: Uint8Array): Promise<string>
}

export function newJobId(): string {
  return randomBytes(5).toString('hex')
}

/**
 * Checks a job, has its kind prepare its inputs, publishes its record to the mesh, and stores the record in the job's actor.
 *
 * @throws AbortedError if `signal` was aborted; a job that was already published is then stopped, because the caller never learns its id
 */
export async function submitJob(
  node: AgentComponents,
  input: unknown,
  signal?: AbortSignal,
  { caller = localCaller(), job = newJobId(), receive, readable = [], claim }: JobOrigin = {}
): Promise<{ job: string; warnings: string[] }> {
  const { mesh, runtime, files } = node
  const { kind: name, ...fields } = (input ?? {}) as { kind?: unknown }
  const kind = kindNamed(node.kinds, name)
  const spec = kind.parseSpec(fields)
  node.retention.checkRoom()
  if (spec.after !== undefined) spec.after = resolveAfter(spec.after, node.jobs, caller.name)
  const requires = node.environments.requiredFeatures([...kindFeatures(kind), ...(kind.requiredFeatures?.(spec) ?? [])], spec as object)
  const sharing = kind.sharing?.(spec) ?? {}
  const shares = (sharing.share ?? sharing.shareOf) !== undefined
  const folder = join(node.folder, job)
  const confined = caller.role !== 'admin'
  if (confined) {
    checkConfinedJob(spec, caller.name, node.jobs)
    checkConfinedFiles(kind, spec, uploadFolderOf(folder), ...readable)
  }
  const demandFor = (given: typeof spec): Demand => {
    if (needsTrustedNetwork(node, kind, given, requires)) requires.push(TRUSTED_NETWORK_FEATURE)
    return demandOf(kind, given, requires)
  }
  const scheduling = demandFor(spec)
  const expected = place(node, scheduling, requires, { wait: spec.wait })
  const workers = Math.max(scheduling.min, expected.length)

  const known = new Set(mesh.members().flatMap(({ peer }) => namesOf(mesh, peer)))
  const unknown = spec.exclude?.filter(name => !known.has(name)) ?? []
  const warnings = unknown.map(name => `--exclude ${name}: no machine has that name at present (see mesh status)`)
  const details: { model?: string[] } & Pick<AnyJobRecord, 'revision'> = {}
  let shared: AnyJobRecord['shared']
  let bytes: Uint8Array
  try {
    const addInputs = (names: string[]) => files.adopt(job, names)
    const upload = receive && { folder: uploadFolderOf(folder), bytes: await receive() }
    const access = { confined, hasUpload: upload !== undefined }
    const gpus = mesh.capabilities(mesh.peer)?.devices.filter(({ kind }) => kind === 'gpu').length ?? 0
    const here = { startsHere: expected.some(slot => slot.node === mesh.peer), gpus, isEmbedded: node.isEmbedded }
    const eligible = node.queue.slots().filter(slot => serves(slot, { ...scheduling, requires }))
    const devices = eligible.map(({ node, device, memory }): EligibleDevice => {
      const isTrusted = [node, mesh.peer].every(peer => supports(mesh, peer, [TRUSTED_NETWORK_FEATURE]))
      return { node, kind: device.startsWith('gpu:') ? 'gpu' : 'cpu', memory, isTrusted }
    })
    const borrowGpu = () => leaseGpu(node, eligible, `the check of job ${job}`)
    const submission = { folder, workers, devices, borrowGpu, warnings, requires, details, signal, addInputs, ...access, ...here }
    if (shares) shared = await node.shareSubmitter.prepare(sharing, submission, caller)
    // A repository's settings can make Git run programs, so Git sees no folder that a client or a confined caller names.
    const reading = upload ? readRevision(join(upload.folder, REVISION_FILE)) : confined ? undefined : revisionOf(spec)
    const [prepared, revision] = await Promise.all([kind.prepare(spec, submission), reading])
    if (signal?.aborted) throw new AbortedError('the submission of the job was cancelled')
    // The nodes that will probably host the first workers vote on the first generation. Preparing may have added features or taken long.
    const hosts = place(node, demandFor(prepared.spec), requires, { wait: spec.wait, isPrepared: true })
    const outdated = describeOutdated(mesh, requires)
    if (outdated !== undefined) warnings.unshift(outdated)
    const closed = hosts.length === 0 ? node.queue.describeClosed({ ...scheduling, requires }) : undefined
    if (closed !== undefined) warnings.push(`the job has to wait, and ${closed}`)
    const voters = votersOf(job, hosts.length > 0 || mesh.isClient ? hosts : [{ node: mesh.peer }], node.voters.staying(requires))
    if (voters.length === 0)
      throw new InvalidParametersError(`a client's job needs a node to keep it, but ${outdated ?? 'none is running'}`)
    const record: AnyJobRecord = { ...prepared, job, submitted: Date.now(), submitter: mesh.peer, owner: caller.name, voters, requires }
    if (confined) record.confined = true
    else await recordConsent(folder, kind.dataOf?.(record.spec))
    if (revision !== undefined) record.revision = details.revision = revision
    if (upload !== undefined) record.upload = upload
    if (shared !== undefined) {
      record.shared = shared
      const resumed = node.jobs.get(kind.describe(record).resumes?.job ?? '')
      warnings.push(...changesSince(resumed?.record.shared ?? [], shared), ...node.retention.warningsAboutShared(job, shared))
    }
    if (kind.name !== DEFAULT_KIND) record.kind = kind.name
    const outline = kind.describe(record)
    const mayBranch = spec.onSplit === 'auto' && !outline.generations?.replica && outline.generations?.mayBranch
    if (outline.generations && spec.onSplit !== 'continue' && !mayBranch && voters.length > 1 && oneLossPauses(voters.length)) {
      warnings.push(
        `with ${voters.length} nodes that can run it, losing one pauses this job unless that node shuts down gracefully; ` +
          `to avoid that, add a third such node or pass --on-split continue; to continue after a loss, run: mesh recover ${job} --force`
      )
    }
    bytes = kind.records.encode(record)
    const winner = claim === undefined ? job : await claim(job, bytes)
    if (winner !== job) {
      await files.abandon(job)
      return { job: winner, warnings: [] }
    }
    mesh.records.put('job', job, bytes, { ttl: RECORD_TTL_MS, durable: true })
  } catch (error) {
    await files.abandon(job)
    throw error
  } finally {
    node.shareSubmitter.release(folder)
  }

  try {
    await runtime.at(Job, job).call('submit', bytes, { deadline: STORE_TIMEOUT_MS, idempotent: true, signal })
  } catch (error) {
    warnings.unshift(`until a quorum can store this job, only the nodes that are running now know it: ${(error as Error).message}`)
  }
  for (const peer of node.environments.nodesWithoutPermission(requires))
    node.jobs.get(job)?.add({ ...idleEvent(peer, 'it does not install packages; run mesh allow requirements on it'), node: mesh.peer })
  const checked = await awaitCheck(node, job, signal)
  await awaitCopy(node, job)
  Object.assign(details, checked?.details)
  if (shared !== undefined) details.model = [...shared.map(describeShared), ...(details.model ?? [])]
  warnings.push(...(checked?.warnings ?? []), ...(await node.retention.warnings()))
  if (signal?.aborted !== true)
    return { ...details, job, warnings: [...warnings.map(warning => mesh.withHostNames(warning)), ...mesh.problems()] }
  node.completion.requestStop(job, caller.name)
  throw new AbortedError(`the submission of job ${job} was cancelled`)
}

async function awaitCopy({ jobs, files }: AgentComponents, id: string): Promise<void> {
  const job = jobs.get(id)
  if (!job?.outline.awaitsCopy) return
  const names = (job.outline.inputs ?? []).map(block => block.name)
  await files.copied(job, names)
}

/** Publishes a job that has been claimed, in case its node has died before it could. */
export async function completeSubmission({ mesh, runtime, jobs }: AgentComponents, job: string, record: Uint8Array): Promise<void> {
  const isKnown = (): boolean => jobs.has(job) || mesh.records.get('job', job) !== undefined
  if (isKnown()) return
  const { result } = await runtime.at(Job, job).call('submit', record, { deadline: STORE_TIMEOUT_MS, idempotent: true })
  if (result === undefined && !isKnown()) mesh.records.put('job', job, record, { ttl: RECORD_TTL_MS, durable: true })
}

/** Leases one of this node's GPUs among these slots, if one is free. */
function leaseGpu({ mesh, runtime }: AgentComponents, slots: readonly QueueSlot[], holder: string) {
  for (const device of mesh.capabilities(mesh.peer)?.devices ?? []) {
    if (device.kind !== 'gpu' || !slots.some(slot => slot.node === mesh.peer && slot.device === device.id && !slot.drained)) continue
    try {
      return { device, release: runtime.leases.lease(device.id, holder).release }
    } catch (error) {
      if (!(error instanceof OverloadedError)) throw error
    }
  }
  return undefined
}

/** Whether a replica that would rather be on one node fits only across the nodes that have a trusted network, as this one must. */
function needsTrustedNetwork({ mesh, queue }: AgentComponents, kind: JobKind, spec: AnyJobRecord['spec'], requires: string[]): boolean {
  const alone = demandOf(kind, spec, requires)
  if (!alone.replica?.oneNode || !supports(mesh, mesh.peer, [TRUSTED_NETWORK_FEATURE])) return false
  const across = demandOf(kind, spec, [TRUSTED_NETWORK_FEATURE])
  const all = queue.slots().filter(slot => serves(slot, { ...alone, requires }))
  // GPUs on several nodes are faster than the CPU slots of one.
  for (const slots of [all.filter(({ device }) => device.startsWith('gpu:')), all]) {
    const trusted = slots.filter(({ features }) => features?.includes(TRUSTED_NETWORK_FEATURE))
    if (capacity(alone, slots) >= alone.min) return false
    if (capacity(across, trusted) >= alone.min) return true
  }
  // The nodes that a job waits for may have either size.
  return spec.wait === true
}

/**
 * Rejects a job for which the mesh has too few matching devices. Devices that are in use count too.
 *
 * @throws InvalidParametersError that describes the devices that the mesh has
 */
export function checkEnoughDevices(scheduling: Scheduling, slots: readonly QueueSlot[], nodes: number): void {
  const { min } = scheduling
  const where = Object.entries(scheduling.where)
  const fit = slots.filter(slot => serves({ ...slot, pytorchOnly: false }, scheduling))
  if (fit.length >= min) return
  if (slots.filter(slot => serves({ ...slot, pytorchOnly: false }, { where: scheduling.where })).length >= min) {
    throw new InvalidParametersError(
      `--exclude ${scheduling.exclude} leaves ${fit.length} of the ${min} devices that the job needs; exclude fewer machines, or lower --trainers`
    )
  }
  if (fit.length === 0 && where.length > 0) {
    const asked = where.map(([key, value]) => `${key}=${value}`)
    const labels = [...new Set(slots.flatMap(s => Object.entries(s.labels).map(([key, value]) => `${key}=${value}`)))].sort()
    const hint =
      labels.length === 0 ? 'no node has a label (mesh join --label KEY=VALUE)' : `available labels: ${labels.slice(0, 20).join(', ')}`
    throw new InvalidParametersError(
      `--where ${asked.join(',')}: no device is on a node with ${asked.join(' and ')}; ${hint}; pass --wait to wait for one`
    )
  }
  const of = where.length === 0 ? '' : ` with ${where.map(([key, value]) => `${key}=${value}`).join(', ')}`
  throw new InvalidParametersError(
    `${min} trainers need as many devices${of}: this mesh of ${nodes} node${nodes === 1 ? '' : 's'} has ${fit.length}, ${min - fit.length} too few; add nodes with mesh join, ask for fewer trainers, or pass --wait`
  )
}

/**
 * Returns the slots that the plan would give to a job now.
 *
 * @param options.isPrepared - whether `requires` is complete. Only its model says whether an inference job needs PyTorch.
 * @throws InvalidParametersError if too few devices can run the job, unless it was submitted with `wait`
 */
function place(
  { mesh, queue }: AgentComponents,
  scheduling: Demand,
  requires: string[],
  { wait, isPrepared }: { wait?: boolean; isPrepared?: boolean }
): QueueSlot[] {
  const { slots, all } = queue.forecast(scheduling, requires)
  if (wait) return slots
  const { min, where, nodes, replica } = scheduling
  const fit = all.filter(slot => serves(slot, { ...scheduling, requires }))
  const outdated = describeOutdated(mesh, requires)
  if (nodes !== undefined && nodesFor(nodes, fit).length < nodes.min) {
    const needs = `${describeLayout(nodes)}${Object.keys(where).length === 0 ? '' : ' that match --where'}`
    const causes = [`the job needs ${needs}, but this mesh has ${nodesFor(nodes, fit).length}`, ...(outdated ? [outdated] : [])]
    throw new InvalidParametersError(`${causes.join('; ')}; add nodes with mesh join, ask for less, or pass --wait`)
  }
  checkEnoughDevices(scheduling, all, mesh.alive().length)
  if (replica !== undefined && fit.length >= min && capacity(scheduling, fit) < min) {
    throw new InvalidParametersError(
      `the job needs ${min} devices, but ${describeReplicas(replica, fit)}; to split a model across nodes, use --pipeline or start them with --trusted-network, or else pass --wait`
    )
  }
  const pytorchOnly = all.filter(slot => !fit.includes(slot) && serves({ ...slot, pytorchOnly: false }, { ...scheduling, requires })).length
  if (fit.length < min && pytorchOnly > 0 && isPrepared) {
    throw new InvalidParametersError(
      `only PyTorch can use ${pytorchOnly} of the mesh's GPUs, which leaves ${fit.length} of the ${min} devices that this job needs; ` +
        'run mesh doctor on their nodes to set up ONNX Runtime, add CPUs with mesh join --cpus N, or pass --wait'
    )
  }
  if (fit.length + pytorchOnly >= min || outdated === undefined) return slots
  const sameRelease = mesh.alive().every(peer => releaseOf(mesh, peer) === version)
  const remedy = sameRelease ? 'restart those nodes with the same flags and modules as this one' : `upgrade those nodes to ${version}`
  throw new InvalidParametersError(
    `${outdated}. That leaves ${fit.length} of the ${min} devices that it needs; ${remedy}, ask for fewer trainers, or pass --wait`
  )
}

/**
 * Resolves the names in `--after` to job ids.
 *
 * @throws InvalidParametersError if a name is unknown or ambiguous, or if its job has already ended in a state other than the required one
 */
export function resolveAfter(after: After[], jobs: ReadonlyMap<string, LocalJob>, owner?: string): After[] {
  return after.map(({ job: name, exit }) => {
    let found: LocalJob
    try {
      found = jobNamed(jobs, name, owner)
    } catch (error) {
      throw new InvalidParametersError(`--after ${name}: ${(error as Error).message}`)
    }
    const { job } = found.record
    const readiness = readinessOf([{ job, exit }], () => found.result?.state ?? 'running')
    if (readiness.state !== 'never') return { job, exit }
    throw new InvalidParametersError(
      `--after ${name}: job ${job} has already ended (${found.result?.state}); to start regardless of its result, pass --after ${name}:any`
    )
  })
}
