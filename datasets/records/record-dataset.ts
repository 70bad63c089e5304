import { badRecordsError } from '../bad-records.ts'
import { validationDigest } from '../basic-dataset.ts'
import { IGNORED_LABEL } from '../encodings/labels.ts'
import { selectedBefore, sourceId } from '../selection.ts'
import { checkId, sampleSize } from '../splits.ts'
import type { DataStorage } from '../storage/index.ts'
import type { BlockLayout, DataBatch, DatasetInfo, LoadOptions, TensorSpec } from '../types.ts'
import { type BatchEncoder, encodingNamed, fieldsOf, LocalEncoder, mapClasses } from './batch-encoder.ts'
import { formatNamed } from './find-splits.ts'
import { keptColumn } from './kept-columns.ts'
import { type DatasetPlan, labelSettings, type SplitPlan } from './plan.ts'
import { blocksPerWindow, bytesOf, RecordSource } from './record-source.ts'

/** A dataset up to this size keeps the digest of gradmesh 0.1.0, which covers all bytes, so that nodes of that release can train on it. */
const RELEASED_DIGEST_BYTES = 64 * 2 ** 20

/** One split of a dataset that is read from files on demand. */
export class RecordSplit {
  readonly count: number
  readonly blocks: BlockLayout | undefined
  readonly #dataset: RecordDataset
  readonly #plan: SplitPlan
  readonly #source: RecordSource

  constructor(dataset: RecordDataset, plan: SplitPlan, source: RecordSource) {
    const { selection, index } = plan
    const before = source.blockStarts?.map(id => selectedBefore(selection, id))
    this.count = selection.count
    this.blocks = before && { sizes: before.slice(1).map((end, block) => end - before[block]!), perWindow: blocksPerWindow(index) }
    this.#dataset = dataset
    this.#plan = plan
    this.#source = source
  }

  /** @throws MalformedError for a record that cannot be encoded, unless the URI has the option `skip-bad` */
  async load(given: ArrayLike<number>, { training, signal }: LoadOptions = {}): Promise<DataBatch> {
    const { plan, encoder } = this.#dataset
    const { selection, classMap } = this.#plan
    const ids = Uint32Array.from(given, id => checkId(id, this.count))
    const sourceIds = ids.map(id => sourceId(selection, id))
    const columns = await this.#source.read(sourceIds, undefined, signal)
    const { inputs, labels, bad } = await encoder.encode(mapClasses(columns, plan.preprocessing, classMap), ids, training)
    const batch: DataBatch = { count: ids.length, ids, inputs, labels }
    if (plan.kept.length > 0) batch.kept = plan.kept.map(field => keptColumn(field, columns))
    if (bad.length === 0) return batch

    const skipped = [...new Map(bad.map(({ index, reason }) => [index, `${this.#source.describe(sourceIds[index]!)}: ${reason}`])).values()]
    // A regression target cannot be marked as ignored.
    const skippable = labels.data instanceof Int32Array
    if (!skippable || !plan.skipBad) throw badRecordsError(skipped, skippable)
    const size = labels.data.length / ids.length
    for (const { index } of bad) labels.data.fill(IGNORED_LABEL, index * size, (index + 1) * size)
    return { ...batch, skipped }
  }

  async ids(indices: ArrayLike<number>): Promise<(string | number)[]> {
    const rows = Array.from(indices, index => sourceId(this.#plan.selection, checkId(index, this.count)))
    return this.#plan.format === 'images' ? rows.map(row => this.#source.describe(row)) : rows
  }

  /** Reads a block into the cache. */
  async prefetch(block: number): Promise<void> {
    await this.#source.block(block)
  }

  close(): Promise<void> {
    return this.#source.close()
  }
}

/** A dataset that is read from files on demand, with bounded memory. */
export class RecordDataset {
  readonly plan: DatasetPlan
  /** The loader replaces this encoder with one that uses several threads. */
  encoder: BatchEncoder
  info!: DatasetInfo
  train!: RecordSplit
  test!: RecordSplit
  readonly #storage: DataStorage

  private constructor(plan: DatasetPlan, storage: DataStorage, encoder: BatchEncoder) {
    this.plan = plan
    this.encoder = encoder
    this.#storage = storage
  }

  /** @param storage - belongs to the dataset from now on, and is closed with it */
  static async open(plan: DatasetPlan, storage: DataStorage): Promise<RecordDataset> {
    const dataset = new RecordDataset(plan, storage, await LocalEncoder.create(plan.preprocessing))
    const fields = [...new Set([...fieldsOf(plan.preprocessing), ...plan.kept.map(field => field.name)])]
    const open = async ({ format, index }: SplitPlan, sequential: boolean) =>
      new RecordSource(index, await formatNamed(format).open(index, storage), fields, sequential)
    const train = await open(plan.train, false)
    // Test samples that are held out of a small source come from the same cached blocks.
    const shared = plan.test.index === plan.train.index && blocksPerWindow(plan.train.index) === (plan.train.index.blocks?.length ?? 1)
    dataset.train = new RecordSplit(dataset, plan.train, train)
    dataset.test = new RecordSplit(dataset, plan.test, shared ? train : await open(plan.test, true))
    const small = plan.released !== undefined && bytesOf(plan.released.train) + bytesOf(plan.released.test) <= RELEASED_DIGEST_BYTES
    dataset.info = describe(plan, small ? await dataset.#releasedDigest() : undefined)
    return dataset
  }

  async matches(digest: string): Promise<boolean> {
    return digest === this.info.fingerprint.digest || digest === this.plan.digest || digest === (await this.#releasedDigest())
  }

  async close(): Promise<void> {
    await this.train.close()
    await this.test.close()
    await this.#storage.close()
  }

  async #releasedDigest(): Promise<string | undefined> {
    const { released, train } = this.plan
    if (released === undefined) return undefined
    const digest = await formatNamed(train.format).releasedDigest?.(released.train, released.test, this.#storage)
    return digest === undefined || released.validation === undefined ? digest : validationDigest(digest, released.validation)
  }
}

function describe(plan: DatasetPlan, releasedDigest: string | undefined): DatasetInfo {
  const { uri, preprocessing, notes, train, test } = plan
  const inputs = preprocessing.inputs.map(({ encoding, settings, name }) => encodingNamed(encoding).tensors(settings, name))
  const { tensors, limits, scaling } = inputs[0]!
  const shape = limits ?? tensors[0]!.shape
  const label = labelSettings(plan)
  const targets = label.kind === 'target'
  const labels: TensorSpec = { name: 'labels', type: targets ? 'float32' : 'int32', shape: label.shape, padding: IGNORED_LABEL }
  const positions = label.shape.includes(-1) ? shape[0]! : sampleSize(label.shape)
  const layout = { shape, classes: label.classes, ...(positions !== 1 && { positions }), ...(targets && { targets }) }
  return {
    uri,
    format: train.format,
    ...layout,
    inputs: inputs.flatMap(input => input.tensors),
    labels,
    labelled: preprocessing.label.fields.length > 0,
    ...(scaling && { scaling }),
    ...(label.names && { classNames: label.names }),
    notes,
    preprocessing,
    ...(plan.contents && { contents: plan.contents }),
    portable: releasedDigest !== undefined,
    fingerprint: { count: train.selection.count, testCount: test.selection.count, ...layout, digest: releasedDigest ?? plan.digest }
  }
}
