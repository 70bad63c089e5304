/**
 * Stands for the `Dataset` in a model's file. The trainer chooses samples as with any other data, but its batches hold only their ids, and
 * the Python process reads the samples.
 */

import { basename } from 'node:path'
import { InvalidParametersError } from '../../../common/index.ts'
import {
  type BatchRange,
  type DataBatch,
  type Dataset,
  EpochOrders,
  type Loader,
  MAX_SAMPLES,
  parseUri,
  type Split,
  sampleOrder
} from '../../../datasets/index.ts'
import { OWN_DATA } from '../../names/pytorch.ts'
import { loopOf } from '../../spec/loop-owner.ts'
import type { OwnDataInfo, ScriptLoop, ScriptShare } from './schema.ts'

/** A job record describes samples of at most this many dimensions. */
const MAX_DIMENSIONS = 8

export type { OwnDataInfo }

/** The samples of one batch, as the Python process is asked for them. */
export interface SampleRequest {
  split: 'train' | 'test'
  epoch?: number | undefined
  ids: number[]
}

/** Stands for the data of a script until its first trainer has found that. */
export const UNCHECKED_DATA: OwnDataInfo = { count: 0, testCount: 0, digest: '', hasSampler: true, inputs: [], labels: null, classes: 1 }

/** Describes the data to the process that checks a model, before that process has found the file's datasets. */
export const UNKNOWN_DATA = { shape: [], classes: 1, inputs: [], labels: { name: 'labels', type: 'int32' as const, shape: [] } }

/** @throws InvalidParametersError if flags such as `--augment` were given, which configure gradmesh's own readers */
export function checkOwnDataOptions(uri: string): void {
  const { location, options } = parseUri(uri)
  if (basename(location) !== parseUri(OWN_DATA).location) {
    throw new InvalidParametersError(`there is no data '${uri}'; to use train_dataset() of the model's file, omit --data`)
  }
  const [name] = options.find(([name]) => name !== 'ignore-label') ?? []
  if (name === undefined) return
  throw new InvalidParametersError(`the option ${name} does not apply to the Dataset of the model's file; remove it, or pass --data`)
}

type OwnDataset = Dataset & { script?: ScriptLoop | undefined }

/** Returns what is known about a script's loops, if the data is that of its loader. */
export const scriptLoopOf = (dataset: OwnDataset): ScriptLoop | undefined => dataset.script

export function ownDataset({ count, testCount, digest, classes, ...found }: OwnDataInfo): OwnDataset {
  if (count > MAX_SAMPLES) throw new InvalidParametersError(`train_dataset has ${count} samples, but a job can have at most ${MAX_SAMPLES}`)
  const split = (count: number, isTest: boolean): Split => ({
    count,
    read() {
      throw new InvalidParametersError("only Python can read the Dataset of a model's file")
    },
    load: async ids => batchOf(ids, isTest),
    order: (seed, epoch) => sampleOrder(count, seed, epoch),
    ids: async indices => Array.from(indices)
  })
  const inputs = found.inputs.length > 0 ? found.inputs : [{ name: 'input0', type: 'float32' as const, shape: [] }]
  const labels = found.labels ?? { name: 'labels', type: 'int32', shape: [] }
  const shape = inputs[0]!.shape.filter(size => size > 0).slice(0, MAX_DIMENSIONS)
  const layout = { shape, classes, ...(labels.type === 'float32' && { targets: true }) }
  return {
    ...layout,
    uri: OWN_DATA,
    script: found.script,
    format: 'PyTorch Dataset',
    fingerprint: { ...layout, count, testCount, digest },
    inputs,
    labels,
    labelled: found.labels !== null,
    portable: true,
    train: split(count, false),
    test: split(testCount, true),
    matches: async other => other === digest,
    close: async () => {}
  }
}

/** The split is a tensor, so that it survives when the batch is divided into micro-batches. */
function batchOf(ids: ArrayLike<number>, isTest: boolean): DataBatch {
  const filled = (value: number) => ({ data: new Int32Array(ids.length).fill(value), shape: [ids.length] })
  return { count: ids.length, ids: Uint32Array.from(ids), inputs: { isTest: filled(Number(isTest)) }, labels: filled(-1) }
}

export function samplesOf({ ids, inputs, epoch }: DataBatch & { epoch?: number }): SampleRequest {
  return { split: inputs['isTest']!.data[0] === 1 ? 'test' : 'train', epoch, ids: Array.from(ids) }
}

/** Maps the positions of an epoch to sample ids, and remembers which batches the Python process should read ahead. */
export class OwnDataLoader implements Loader {
  readonly dataset: Dataset & { upcoming(): SampleRequest[]; upcomingShares(): ScriptShare[] }
  readonly depth: number
  readonly #orders: EpochOrders | undefined
  #announced: (BatchRange & { pieces?: number })[] = []

  /** @param job.accumulate - the number of micro-batches, which are read one by one */
  constructor(info: OwnDataInfo, job: { seed: number; epochs: number; accumulate: number; scriptArgs?: string[] | undefined }) {
    this.depth = loopOf(job).batchesAhead
    this.#orders = info.hasSampler ? undefined : new EpochOrders({ count: info.count, seed: job.seed, epochs: job.epochs })
    const requestsOf = (range: BatchRange & { pieces?: number }): SampleRequest[] => {
      const ids = Array.from(this.#idsOf(range))
      const pieces = Math.min(range.pieces ?? job.accumulate, ids.length)
      const edge = (piece: number) => Math.floor((ids.length * piece) / pieces)
      return Array.from({ length: pieces }, (_, i) => ({ split: 'train', epoch: range.epoch, ids: ids.slice(edge(i), edge(i + 1)) }))
    }
    this.dataset = {
      ...ownDataset(info),
      upcoming: () => this.#announced.splice(0).flatMap(requestsOf),
      upcomingShares: () => this.#announced.splice(0).map(({ epoch, start, end, pieces = job.accumulate }) => [epoch, start, end, pieces])
    }
  }

  async batch(range: BatchRange): Promise<DataBatch> {
    return batchOf(this.#idsOf(range), false)
  }

  prefetch(ranges: BatchRange[]): void {
    this.#announced = ranges.slice(0, this.depth)
  }

  async close(): Promise<void> {}

  #idsOf({ epoch, start, end }: BatchRange): Uint32Array {
    return this.#orders?.get(epoch).subarray(start, end) ?? Uint32Array.from({ length: end - start }, (_, i) => start + i)
  }
}
