import { stepSlice } from '../../../datasets/index.ts'
import type { Progress } from '../../../jobs/records.ts'
import { microBatchLimit } from '../../job/batch-sizes.ts'
import { apportion } from '../../job/step-units.ts'
import { type BatchSize, type ResolvedSpec, samplesPerTrainer } from '../../spec/spec.ts'

type Positions = [start: number, end: number]

/** The positions [start, end) of an epoch's order that a rank trains on in one step. The slice may be empty. */
export interface BatchSlice {
  epoch: number
  start: number
  end: number
  /** The number of ranks that take part in the step. With backup workers, only ranks that have samples do. */
  sharers: number
  /** The number of micro-batches that the slice is computed in. It is present if the job balances its steps. */
  pieces?: number
  /** The slices of all ranks of this rank's node, if a node is one worker. */
  ofNode?: Positions
}

export interface BatchSlicesInit {
  spec: BatchSize & Pick<ResolvedSpec, 'maxBatch' | 'syncBatchNorm' | 'scriptArgs'>
  /** The number of samples in an epoch. */
  count: number
  world: number
  rank: number
  /** How many ranks a step may leave out. Their samples are returned and assigned first in the next step. */
  backups: number
  /** The ranks of each node, if a node is one worker. */
  workers?: readonly number[][] | undefined
  /** The ranks that are left, if some have been lost. Those of a worker then divide its samples among themselves. */
  present?: readonly number[]
  /** Gives the ranks' shares of each full step, if the job balances its steps. */
  balancer?: { sharesAt(step: number): readonly number[] }
}

/**
 * Assigns each step's samples to the ranks of a generation, so that every sample counts exactly once. All ranks compute the same result,
 * because it depends only on the job's progress and, with backup workers, on whose gradients counted in the generation's last step.
 * In a balanced job it also depends on the shares that the ranks have agreed on.
 */
export class BatchSlices {
  readonly #init: BatchSlicesInit
  /** The order in which ranks get samples. Those that counted in the last step come first, so that a straggler cannot keep delaying one. */
  #order: number[]

  constructor(init: BatchSlicesInit) {
    this.#init = init
    this.#order = Array.from({ length: init.world }, (_, rank) => rank)
  }

  /** Returns this rank's slice of the step that follows `progress`. */
  next(progress: Progress): BatchSlice {
    const { rank, world, backups, balancer } = this.#init
    const { epoch } = progress
    if (balancer !== undefined) return this.#balanced(progress, balancer.sharesAt(progress.step + 1))
    if (backups === 0 && progress.returned === undefined) return { epoch, ...this.#slice(progress.position), sharers: world }
    const { assigned } = this.#assign(progress)
    const [start, end] = assigned[this.#order.indexOf(rank)] ?? [progress.position, progress.position]
    return { epoch, start, end, sharers: backups === 0 ? world : assigned.length }
  }

  /** Returns this rank's slices of the `steps` steps after the next one. With backup workers they are not known in advance. */
  following(progress: Progress, steps: number): BatchSlice[] {
    let at = progress
    return Array.from({ length: this.#init.backups === 0 ? steps : 0 }, () => {
      at = { step: at.step + 1, ...this.after(at) }
      return this.next(at)
    })
  }

  /**
   * Returns the job's position after that step.
   *
   * @param ranks - the ranks whose gradients counted, if the step left some out; passing them also changes the order for the next step
   */
  after(progress: Progress, ranks?: readonly number[]): Pick<Progress, 'epoch' | 'position' | 'returned'> {
    const { count, world } = this.#init
    const { epoch } = progress
    let position = progress.position
    let returned: Positions[] = []
    if (ranks === undefined && progress.returned === undefined) position += this.#slice(position).total
    else {
      // A job that had backup workers may resume without them. Its returned samples are still assigned first.
      const counted = ranks ?? this.#order
      const { assigned, rest, next } = this.#assign(progress)
      position = next
      returned = [...assigned.filter((_, i) => !counted.includes(this.#order[i]!)), ...rest]
      this.#order = [...counted, ...Array.from({ length: world }, (_, rank) => rank).filter(rank => !counted.includes(rank))]
    }
    if (returned.length > 0) return { epoch, position, returned }
    return position >= count ? { epoch: epoch + 1, position: 0 } : { epoch, position }
  }

  #balanced(progress: Progress, full: readonly number[]): BatchSlice {
    const { spec, world, rank } = this.#init
    const { epoch, position, returned } = progress
    let slices: Positions[]
    if (returned === undefined) {
      const { total } = this.#slice(position)
      let end = position
      // The last step of an epoch may be short.
      slices = (total === spec.globalBatch ? full : apportion(total, full)).map(share => {
        end += share
        return [end - share, end]
      })
    } else slices = this.#assign(progress).assigned
    const [start, end] = slices[rank] ?? [position, position]
    // Synchronized batch normalization makes the ranks wait for each other in every micro-batch, so they all need the same number.
    const samples = spec.syncBatchNorm ? Math.max(...slices.map(([from, to]) => to - from)) : end - start
    return { epoch, start, end, sharers: world, pieces: Math.ceil(samples / microBatchLimit(spec, world)) }
  }

  #slice(position: number) {
    const { spec, count, world, rank, workers, present } = this.#init
    const slice = stepSlice({ count, position, world, rank, batch: samplesPerTrainer(spec, world), globalBatch: spec.globalBatch })
    return workers === undefined ? slice : { ...slice, ...sliceInWorker(workers, rank, position, slice.total, present) }
  }

  /** Assigns one batch per rank, returned batches first. `assigned[i]` belongs to rank `order[i]`. */
  #assign({ position, returned = [] }: Progress): { assigned: Positions[]; rest: Positions[]; next: number } {
    const { spec, count, world } = this.#init
    const batch = samplesPerTrainer(spec, world)
    const assigned = returned.slice(0, world)
    let next = position
    while (assigned.length < world && next < count) {
      const end = Math.min(next + batch, count)
      assigned.push([next, end])
      next = end
    }
    return { assigned, rest: returned.slice(world), next }
  }
}

/** Gives a node's ranks consecutive slices. Samples that are left over go to the nodes in turn, so equal nodes divide a step as ranks do. */
function sliceInWorker(workers: readonly number[][], rank: number, position: number, total: number, present?: readonly number[]) {
  const ranks = workers.flatMap(worker => worker.map((own, turn) => ({ own, turn })))
  const larger = new Set(ranks.toSorted((a, b) => a.turn - b.turn).slice(0, total % ranks.length))
  const sizes = ranks.map(entry => Math.floor(total / ranks.length) + Number(larger.has(entry)))
  const startOf = (index: number) => sizes.slice(0, index).reduce((sum, size) => sum + size, position)
  const index = ranks.findIndex(({ own }) => own === rank)
  const first = index - ranks[index].turn
  const worker = workers.find(own => own.includes(rank))!
  const ofNode: Positions = [startOf(first), startOf(first + worker.length)]
  const left = worker.filter(own => present?.includes(own) ?? true)
  if (left.length === worker.length) return { start: startOf(index), end: startOf(index + 1), ofNode }
  const edge = (turn: number) => ofNode[0] + Math.ceil(((ofNode[1] - ofNode[0]) * turn) / left.length)
  return { start: edge(left.indexOf(rank)), end: edge(left.indexOf(rank) + 1), ofNode }
}
