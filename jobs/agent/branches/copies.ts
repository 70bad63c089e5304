// A node copies the state and the files of the winning branch before it discards its own, because the winner may die at any time.
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { decode, encode } from 'cborg'
import pLimit from 'p-limit'
import { z } from 'zod'
import { FencedError, pause } from '../../../common/index.ts'
import { isDiskFull } from '../../../system/disk/index.ts'
import { withoutAbandoned } from '../../abandoned-checkpoints.ts'
import { nextMove } from '../../coordinator/branches-core.ts'
import type { Files } from '../../files/file-exchange.ts'
import { partialFolderOf } from '../../files/file-store.ts'
import { completeCheckpoints, isInput, readOffer } from '../../files/offers.ts'
import { oldFileTest } from '../../files/old-versions.ts'
import { type Block, branchId, check, checkpointOf, type GroupRecord, groupRecord, snapshotChain, snapshotOf } from '../../records.ts'
import { CHECKPOINT_TIMEOUT_MS } from '../completion.ts'
import { type AgentContext, jobNamed, type LocalJob } from '../local-job.ts'
import { askWorkers, stepHeld, stepSaved, WORKER_TIMEOUT_MS } from './held-steps.ts'

/** Returns what a node has of a branch. The node also starts a checkpoint, unless it has one of the requested step or a later one. */
const PROTOCOL = '/gradmesh/branch-state/1.0.0'
const POLL_INTERVAL_MS = 300
const PARALLEL_FILES = 32
/** The folder of a job in which the files of a copy wait under their content ids. */
const INCOMING_FOLDER = 'incoming'

const bytes = z.custom<Uint8Array>(value => value instanceof Uint8Array)
const requestSchema = z.object({ job: z.string().max(256), branch: branchId, step: z.int().nonnegative() })
const replySchema = z.object({
  held: z.int().nonnegative(),
  isSaving: z.boolean(),
  isFailing: z.boolean(),
  offer: bytes,
  group: bytes.optional()
})

export interface CopyRequest {
  branch: string
  /** The live nodes that follow it. */
  nodes: string[]
  /** The lowest step that the copy should have. */
  step: number
  signal: AbortSignal
}

export interface BranchCopy {
  blocks: Block[]
  /** The latest generations that the branch's nodes know. */
  groups: GroupRecord[]
  /** The step that the branch has reached. */
  held: number
}

export class BranchCopies {
  readonly #init: AgentContext & { files: Files }

  constructor(init: AgentContext & { files: Files }) {
    this.#init = init
  }

  /** Answers the nodes that copy this one's branch. Returns a function that ends that. */
  serve(): () => void {
    const { mesh, jobs, files } = this.#init
    return mesh.handle(PROTOCOL, async payload => {
      const request = check('request for a branch', requestSchema, decode(payload))
      const job = jobNamed(jobs, request.job)
      await job.cleanup
      const held = await stepHeld(this.#init, job)
      // A checkpoint follows a step, which needs all members.
      const canStep = job.group?.members.every(({ node }) => job.isOnBranch(node) && mesh.alive().includes(node)) === true
      const isSaved = stepSaved(job, files.held(job).values()) >= request.step
      const isSaving = canStep && (isSaved || (await askWorkers<boolean>(mesh.peer, job, 'checkpointSoon')).includes(true))
      if (job.isChangingBranch || job.branch !== request.branch) throw new FencedError('this node follows another branch')
      const isFailing = job.result === undefined ? job.ending : job.result.state === 'failed'
      const isOld = oldFileTest(job)
      const offer = encode([...job.files.values()].filter(({ name }) => !isInput(job, name) && !isOld(name)))
      return encode({ held, isSaving, isFailing, offer, ...(job.group && { group: groupRecord.encode(job.group) }) })
    })
  }

  /**
   * Brings the newest checkpoint, snapshot and results of another branch into this node's store. Call {@link clear} afterwards.
   *
   * @returns undefined if the branch no longer has the step
   */
  async fetch(job: LocalJob, request: CopyRequest): Promise<BranchCopy | undefined> {
    const { clock } = this.#init
    const until = clock.now() + CHECKPOINT_TIMEOUT_MS
    for (;;) {
      const replies = await Promise.all(request.nodes.map(node => this.#ask(job, node, request)))
      const blocks = newestOf(replies.flatMap(reply => reply.blocks))
      const held = Math.max(...replies.map(reply => reply.held))
      const move = nextMove(request.step, { held, saved: stepSaved(job, blocks), isSaving: replies.some(reply => reply.isSaving) })
      if (move === 'overrule') return undefined
      // The failure's record is on its way, and may reverse the decision.
      const awaitsResult = job.result === undefined && replies.some(reply => reply.isFailing)
      if ((move === 'copy' && !awaitsResult) || clock.now() > until) {
        const groups = replies.flatMap(({ group }) => (group === undefined ? [] : groupRecord.decode(group)))
        return { blocks: await this.#download(job, blocks, request), groups, held }
      }
      await pause(clock, POLL_INTERVAL_MS, request.signal)
    }
  }

  /** Deletes what {@link fetch} has stored. */
  async clear(job: LocalJob): Promise<void> {
    const folder = join(job.folder, INCOMING_FOLDER)
    this.#init.files.store.remove(folder)
    await rm(folder, { recursive: true, force: true, maxRetries: 3 })
  }

  async #ask(job: LocalJob, node: string, { branch, step, signal }: CopyRequest) {
    const request = encode({ job: job.record.job, branch, step })
    const payload = await this.#init.mesh.request(node, PROTOCOL, request, { deadline: 2 * WORKER_TIMEOUT_MS, signal })
    const reply = check('state of a branch', replySchema, decode(payload))
    return { ...reply, blocks: readOffer(reply.offer, job.kind) }
  }

  /** Returns the files that this node has afterwards. Without room for both branches, that is none. */
  async #download(job: LocalJob, blocks: Block[], { nodes, signal }: CopyRequest): Promise<Block[]> {
    const { mesh, files } = this.#init
    const failed = new AbortController()
    const options = { holders: () => nodes, partialFolder: partialFolderOf(job.folder), signal: AbortSignal.any([signal, failed.signal]) }
    await pLimit(PARALLEL_FILES).map(blocks, block =>
      files.store
        .fetch(block, join(job.folder, INCOMING_FOLDER, block.cid), { ...options, name: block.name })
        .catch(error => failed.abort(error))
    )
    if (!failed.signal.aborted) return blocks
    if (!isDiskFull(failed.signal.reason)) throw failed.signal.reason
    job.add({
      type: 'log',
      level: 'warn',
      message: `${mesh.peer} has no room to copy the other branch before it discards its own`,
      node: mesh.peer
    })
    return []
  }
}

/** Leaves out the checkpoints and snapshots that later ones supersede. */
function newestOf(offered: Block[]): Block[] {
  const blocks = new Map(withoutAbandoned(offered).map(block => [block.name, block]))
  const [checkpoint] = completeCheckpoints(blocks.keys())
  const chain = snapshotChain(blocks.keys())
  const isNewest = ({ name }: Block): boolean =>
    snapshotOf(name) ? chain.includes(name) : [undefined, checkpoint].includes(checkpointOf(name))
  return [...blocks.values()].filter(isNewest)
}
