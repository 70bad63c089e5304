import { orAborted, pause } from '../../common/index.ts'
import type { Mesh } from '../../mesh/index.ts'
import { keptNames } from '../abandoned-checkpoints.ts'
import { Coordinator, Node } from '../actors.ts'
import { checkpointFiles } from '../checkpoint-names.ts'
import { majority } from '../coordinator/group.ts'
import type { Files } from '../files/file-exchange.ts'
import { completeCheckpoints, offersOf } from '../files/offers.ts'
import { uncopiedResults } from '../files/submitter-copies.ts'
import type { JobCompletion } from './completion.ts'
import type { AgentContext, LocalJob } from './local-job.ts'
import type { JobVoters } from './voters.ts'

/** Nodes that are stopped together get their signals at slightly different times. After this delay each knows that the others stop too. */
const SIGNAL_SKEW_MS = 500

/** How long to wait for another node to report whether it stays, or which trainers a job has. */
const QUERY_TIMEOUT_MS = 1500

/** How long a stopping node waits for a checkpoint that does not grow. */
const SAVE_TIMEOUT_MS = 60_000

/** How long a stopping node waits until another node has the files of a job that it does not train. */
const COPY_TIMEOUT_MS = 5000

export interface SavingInit extends AgentContext {
  completion: JobCompletion
  files: Files
  voters: JobVoters
}

/** Returns false if a node is stopping. It rejects if that does not answer. */
export function askIfStays(runtime: AgentContext['runtime'], node: string): Promise<boolean> {
  return runtime.at(Node, node, { node }).call('stays', null, { deadline: QUERY_TIMEOUT_MS })
}

/**
 * Returns the other nodes that are not stopping. Call it only once this node reports that it is stopping. If all nodes stop, the last one
 * to report that is then guaranteed to find that no node stays.
 */
export async function stayingNodes({ mesh, runtime, clock }: SavingInit): Promise<string[]> {
  if (mesh.alive().length > 1) await pause(clock, SIGNAL_SKEW_MS, new AbortController().signal)
  const others = mesh.alive().filter(peer => peer !== mesh.peer)
  const answers = await Promise.all(others.map(node => askIfStays(runtime, node).catch(() => false)))
  return others.filter((_, i) => answers[i])
}

/**
 * Checkpoints a job before this node stops, unless a node that stays has a healthy trainer of it, or of each part if its model is
 * split. Otherwise its state would be lost.
 *
 * @param staying - the result of {@link stayingNodes}
 * @returns 'held elsewhere' if a trainer on a node that stays holds the state, so that no checkpoint was needed
 */
export async function saveBeforeShutdown(
  job: LocalJob,
  staying: readonly string[],
  { mesh, runtime, clock, logger, completion, files, voters }: SavingInit
): Promise<'held elsewhere' | undefined> {
  const id = job.record.job
  const trainers = [...job.workers.values()].flatMap(({ trainer, slot }) =>
    trainer === undefined ? [] : [{ trainer, node: mesh.peer, slot }]
  )
  if (job.result !== undefined || trainers.length === 0 || job.kind.checkpoints === undefined) return undefined
  try {
    let stopsAll = true
    if (staying.length > 0) {
      // If the coordinator does not answer, its node is stopping too.
      const status = await runtime
        .at(Coordinator, id)
        .call('status', null, { deadline: QUERY_TIMEOUT_MS, idempotent: true })
        .catch(() => undefined)
      const holders = status?.members.filter(m => staying.includes(m.peer) && !status.overdue?.includes(m.trainer)) ?? []
      const parts = job.kind.replicaLayout?.(job.record.spec)?.parts ?? 1
      if (new Set(holders.map(m => m.part)).size >= parts) return 'held elsewhere'
      stopsAll = status !== undefined
    }
    const { name, step } = (await completion.checkpoint(job, trainers, { timeoutMs: SAVE_TIMEOUT_MS, stopsAll }))!
    // A node that got its signal later may still need the replica of this node's trainer for its own checkpoint.
    const hasReplicas = job.outline.generations === undefined && mesh.alive().length > 1
    if (staying.length === 0 && hasReplicas) await pause(clock, 2 * SIGNAL_SKEW_MS, new AbortController().signal)
    // The parts that other nodes have written need no copy.
    const own = checkpointFiles(name, job.files.keys()).filter(file => job.files.has(file))
    if (staying.length === 0) logger.info(`job ${id} is saved at step ${step} and resumes when ${neededToResume(mesh, voters.of(job))}`)
    else if (await files.copied(job, own, staying)) logger.info(`job ${id} is saved at step ${step}, also on another node`)
    else logger.warn(`job ${id} is saved at step ${step}, on this node alone: other nodes would resume from an earlier checkpoint`)
  } catch (error) {
    logger.warn(`job ${id} could not be saved and will resume from its last checkpoint: ${(error as Error).message}`)
  }
  return undefined
}

/** Has a node that stays copy the inputs and the newest checkpoint of a job that has no worker here, if no such node has them yet. */
export async function copyBeforeShutdown(job: LocalJob, staying: readonly string[], init: SavingInit): Promise<void> {
  if (job.result !== undefined || job.workers.size > 0 || staying.length === 0) return
  const offers = offersOf(init.mesh, job).filter(({ holder }) => staying.includes(holder))
  const elsewhere = new Set(offers.flatMap(({ blocks }) => blocks.map(block => block.name)))
  const known = keptNames([...job.files.values(), ...offers.flatMap(({ blocks }) => blocks)])
  const [newest] = completeCheckpoints(known)
  const inputs = (job.outline.inputs ?? []).map(block => block.name)
  const saved = newest === undefined ? [] : checkpointFiles(newest, known)
  const names = [...inputs, ...saved].filter(name => job.files.has(name) && !elsewhere.has(name))
  await awaitCopy(job, names, staying, init, AbortSignal.timeout(COPY_TIMEOUT_MS))
}

/** Waits for the copy of an ended job's results that only this node has. A node that leaves for good waits as long as that takes. */
export async function copyResultsBeforeShutdown(
  job: LocalJob,
  staying: readonly string[],
  init: SavingInit,
  leave: boolean
): Promise<void> {
  const names = staying.length === 0 ? [] : uncopiedResults(init.mesh, job, init.mesh.peer, staying)
  await awaitCopy(job, names, staying, init, leave ? undefined : AbortSignal.timeout(COPY_TIMEOUT_MS))
}

async function awaitCopy(job: LocalJob, names: string[], staying: readonly string[], { logger, files }: SavingInit, limit?: AbortSignal) {
  if (names.length === 0) return
  // Nodes copy files when they are announced, so a node that joined later needs another announcement.
  const copying = files.offer(job, []).then(() => files.copied(job, names, staying))
  // Whatever kept the copy from being made, the warning is the same.
  const isCopied = await orAborted(copying, 'the copy', limit).catch(() => false)
  if (!isCopied) logger.warn(`no other node has a copy of ${names.join(', ')} of job ${job.record.job}`)
}

/** Describes the nodes that must run again before a job with these voters resumes. */
function neededToResume(mesh: Mesh, voters: readonly string[]): string {
  const others = voters.filter(voter => voter !== mesh.peer)
  if (others.length === 0) return 'this node is started again'
  const needed = majority(voters.length) - (voters.length - others.length)
  const hosts = others.map(voter => mesh.hostName(voter)).join(', ')
  return `this node and ${needed < others.length ? `${needed} of ${hosts}` : hosts} are running again`
}
