import { type Clock, type Logger, orAborted, pause } from '../../../common/index.ts'
import type { Mesh } from '../../../mesh/index.ts'
import type { Runtime } from '../../runtime/index.ts'
import { Coordinator, Node } from '../actors.ts'
import { majority } from '../job/group.ts'
import type { Endings } from './completion.ts'
import type { Files } from './files/file-exchange.ts'
import { offersOf, partsOf, wholeCheckpoints } from './files/offers.ts'
import type { LocalJob } from './local-job.ts'
import type { JobVoters } from './voters.ts'

/** Nodes that are ended together hear of it one after the other: so much later, ms, each knows of the others, and all save what they have. */
const TOGETHER = 500

/** How long others are waited for, which say who trains a job and whether they stay, ms. */
const PATIENCE = 1500

/** How long the end of a node may wait for a checkpoint, ms: what supervises it ends it by force a little later. */
const SAVING_PATIENCE = 60_000

/** How long a stopping node waits until another node has the files of a job that it does not train. */
const COPY_TIMEOUT_MS = 5000

export interface SavingInit {
  mesh: Mesh
  runtime: Runtime
  clock: Clock
  logger: Logger
  endings: Endings
  files: Files
  voters: JobVoters
}

/**
 * The other nodes that do not end as well. Asked once this one says of itself that it ends: of all that end, the last to say so finds
 * in any case that no other stays.
 */
export async function stayingNodes({ mesh, runtime, clock }: SavingInit): Promise<string[]> {
  if (mesh.alive().length > 1) await pause(clock, TOGETHER, new AbortController().signal)
  const others = mesh.alive().filter(peer => peer !== mesh.peer)
  const stays = (node: string) => runtime.at(Node, node, { node }).call('stays', null, { deadline: PATIENCE })
  const answers = await Promise.all(others.map(node => stays(node).catch(() => false)))
  return others.filter((_, i) => answers[i])
}

/**
 * Before this node ends: a job that no node trains which stays writes a checkpoint, since its state would go with the trainers here.
 *
 * @param staying - as {@link stayingNodes} found them
 * @returns 'held elsewhere' if a trainer on a node that stays holds the state, so that no checkpoint was needed
 */
export async function saveBeforeEnd(
  job: LocalJob,
  staying: readonly string[],
  { mesh, runtime, logger, endings, files, voters }: SavingInit
): Promise<'held elsewhere' | undefined> {
  const id = job.record.job
  const trainers = [...job.trainers.values()].flatMap(({ trainer, slot }) =>
    trainer === undefined ? [] : [{ trainer, node: mesh.peer, slot }]
  )
  if (job.result !== undefined || trainers.length === 0) return undefined
  try {
    if (staying.length > 0) {
      // Where nobody answers, the node that watched over the job ends as well.
      const crew = await runtime
        .at(Coordinator, id)
        .call('status', null, { deadline: PATIENCE, idempotent: true })
        .catch(() => undefined)
      if (crew?.members.some(m => staying.includes(m.peer))) return 'held elsewhere'
    }
    const { name, step } = (await endings.checkpoint(job, trainers, SAVING_PATIENCE))!
    if (staying.length === 0) logger.info(`job ${id} is saved at step ${step} and resumes when ${neededToResume(mesh, voters.of(job))}`)
    else if (await files.copied(job, partsOf(name), staying)) logger.info(`job ${id} is saved at step ${step}, also on another node`)
    else logger.warn(`job ${id} is saved at step ${step}, on this node alone: others would resume from an earlier checkpoint`)
  } catch (error) {
    logger.warn(`job ${id} could not be saved and will resume from its last checkpoint: ${(error as Error).message}`)
  }
  return undefined
}

/** Has a node that stays copy the model and the newest checkpoint of a job that is not trained here, if no such node has them yet. */
export async function copyBeforeEnd(job: LocalJob, staying: readonly string[], { mesh, logger, files }: SavingInit): Promise<void> {
  if (job.result !== undefined || job.trainers.size > 0 || staying.length === 0) return
  const offers = offersOf(mesh, job.record.job).filter(({ holder }) => staying.includes(holder))
  const elsewhere = new Set(offers.flatMap(({ blocks }) => blocks.map(block => block.name)))
  const [newest] = wholeCheckpoints([...job.files.keys(), ...elsewhere])
  const inputs = [...(job.record.model ?? []), ...(job.record.resume ?? [])].map(block => block.name)
  const names = [...inputs, ...(newest === undefined ? [] : partsOf(newest))].filter(name => job.files.has(name) && !elsewhere.has(name))
  if (names.length === 0) return
  // Nodes copy files when they are announced, so a node that joined later needs another announcement.
  const copying = files.offer(job, []).then(() => files.copied(job, names, staying))
  // Whatever kept the copy from being made, the warning is the same.
  const isCopied = await orAborted(copying, 'the copy', AbortSignal.timeout(COPY_TIMEOUT_MS)).catch(() => false)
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
