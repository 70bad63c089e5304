import { badRecordsError } from '../bad-records.ts'
import { validationDigest } from '../basic-dataset.ts'
import type { ImageSettings } from '../encodings/image-settings.ts'
import { IGNORED_LABEL } from '../encodings/labels.ts'
import type { BadRecord } from '../encodings/types.ts'
import type { NdArray } from '../formats/types.ts'
import { hasOnlyClassicOptions } from '../presets/preset.ts'
import { selectedBefore, sourceId } from '../selection.ts'
import { seasonalRows } from '../series/season.ts'
import { joinRows, labelShapeOf, rowsOfWindows } from '../series/windows.ts'
import { checkBuffers, checkId, sampleSize } from '../splits.ts'
import type { DataStorage } from '../storage/index.ts'
import { createPlaneWriter } from '../transforms/apply.ts'
import type { BasicSplit, BlockLayout, DataBatch, DatasetInfo, LoadOptions, TensorSpec } from '../types.ts'
import { parseUri } from '../uri.ts'
import { type BatchEncoder, encodingNamed, fieldsOf, LocalEncoder, labelEncoderOf, mapClasses } from './batch-encoder.ts'
import { formatNamed, openSource } from './find-splits.ts'
import { keptColumn } from './kept-columns.ts'
import { type DatasetPlan, labelSettings, type SplitPlan } from './plan.ts'
import { blocksPerWindow, bytesOf, type RecordSource } from './record-source.ts'

/** Arrays and text up to this size are identified by the classic digest, which covers all bytes. Of larger ones, it is computed on request. */
const CLASSIC_DIGEST_BYTES = 64 * 2 ** 20

/** One split of a dataset in files. */
export class RecordSplit {
  readonly count: number
  readonly blocks: BlockLayout | undefined
  /** Reads samples without waiting, if they are preloaded. */
  readonly read: BasicSplit['read'] | undefined
  readonly #dataset: RecordDataset
  readonly #plan: SplitPlan
  readonly #source: RecordSource

  constructor(dataset: RecordDataset, plan: SplitPlan, source: RecordSource) {
    const { selection, index } = plan
    const before = source.blockStarts?.map(id => selectedBefore(selection, id))
    this.count = selection.count
    this.blocks = before && { sizes: before.slice(1).map((end, block) => end - before[block]!), perWindow: blocksPerWindow(index) }
    this.read = plan.preloaded && preloadedRead(dataset.plan, plan, source)
    this.#dataset = dataset
    this.#plan = plan
    this.#source = source
  }

  /** @throws MalformedError for a record that cannot be encoded, unless the URI has the option `skip-bad` */
  async load(given: ArrayLike<number>, { training, signal }: LoadOptions = {}): Promise<DataBatch> {
    const { plan, encoder } = this.#dataset
    const { classMap, links } = this.#plan
    const ids = new Uint32Array(given.length).map((_, i) => checkId(given[i], this.count))
    const sourceIds = ids.map(id => this.#rowOf(id))
    if (links !== undefined) return await this.#loadWindows(ids, sourceIds, { training, signal })
    const columns = await this.#source.read(sourceIds, undefined, signal)
    const { inputs, labels, bad } = await encoder.encode(mapClasses(columns, plan.preprocessing, classMap), ids, training)
    const batch: DataBatch = { count: ids.length, ids, inputs, labels }
    if (plan.kept.length > 0) batch.kept = plan.kept.map(field => keptColumn(field, columns))
    return this.#withoutBad(batch, bad, sourceIds)
  }

  #rowOf(id: number): number {
    return this.#plan.sampleRows?.[id] ?? sourceId(this.#plan.selection, id)
  }

  /**
   * Gives ignored labels to the samples with a bad record, or throws.
   *
   * @param rows - the records that the indices in `bad` refer to; each sample has equally many
   */
  #withoutBad(batch: DataBatch, bad: BadRecord[], rows: Uint32Array): DataBatch {
    if (bad.length === 0) return batch
    const { labels, count } = batch
    const sampleOf = (index: number) => Math.floor((index * count) / rows.length)
    const reasons = new Map(bad.map(({ index, reason }) => [sampleOf(index), `${this.#source.describe(rows[index]!)}: ${reason}`]))
    const skipped = [...reasons.values()]
    // A regression target cannot be marked as ignored.
    const skippable = labels.data instanceof Int32Array
    if (!skippable || !this.#dataset.plan.skipBad) throw badRecordsError([...new Set(skipped)], skippable)
    const size = labels.data.length / count
    for (const sample of reasons.keys()) labels.data.fill(IGNORED_LABEL, sample * size, (sample + 1) * size)
    return { ...batch, skipped }
  }

  /** @param ends - the last input row of each window */
  async #loadWindows(ids: Uint32Array, ends: Uint32Array, { training, signal }: LoadOptions): Promise<DataBatch> {
    const { plan, encoder } = this.#dataset
    const { windows, label } = plan.preprocessing
    const { length, horizon = 0, season } = windows!
    const following = label.fields.length > 0 ? horizon : 0
    const rows = rowsOfWindows(ends, this.#plan.links!, length, following)
    const columns = await this.#source.read(rows, undefined, signal)
    const encoded = await encoder.encode(mapClasses(columns, plan.preprocessing, this.#plan.classMap), rows)
    const batch: DataBatch = { count: ids.length, ids, ...joinRows(encoded, length + following, windows!) }
    if (season !== undefined && following > 0 && training === undefined) {
      const earlier = seasonalRows(ends, this.#plan.links!, season, horizon)
      const { labels, bad } = labelEncoderOf({ label })(await this.#source.read(earlier, label.fields, signal), earlier.length)
      const [values, width] = [labels.data as Float32Array, label.fields.length]
      for (const { index } of bad) values.set(batch.baseline!.subarray(index * width, (index + 1) * width), index * width)
      batch.seasonalBaseline = { season, values }
    }
    if (plan.kept.length > 0) {
      const last = await this.#source.read(ends, undefined, signal)
      batch.kept = plan.kept.map(field => keptColumn(field, last))
    }
    return this.#withoutBad(batch, encoded.bad, rows)
  }

  async ids(indices: ArrayLike<number>): Promise<(string | number)[]> {
    if (this.#dataset.plan.imageDigest !== undefined) return Array.from(indices, index => checkId(index, this.count))
    const rows = Array.from(indices, index => this.#rowOf(checkId(index, this.count)))
    return ['images', 'audio'].includes(this.#plan.format) ? rows.map(row => this.#source.describe(row)) : rows
  }

  /** Reads a block into the cache. */
  async prefetch(block: number): Promise<void> {
    await this.#source.block(block)
  }

  close(): Promise<void> {
    return this.#source.close()
  }
}

/** A dataset in files. They are read on demand, with bounded memory, unless the classic preset has decoded them. */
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
    const train = await openSource(plan.train, storage, fields)
    // Test samples that are held out of a small source come from the same cached blocks.
    const shared = plan.test.index === plan.train.index && blocksPerWindow(plan.train.index) === (plan.train.index.blocks?.length ?? 1)
    dataset.train = new RecordSplit(dataset, plan.train, train)
    dataset.test = new RecordSplit(dataset, plan.test, shared ? train : await openSource(plan.test, storage, fields, true))
    const { classic, imageDigest } = plan
    const isCheap =
      classic !== undefined && (imageDigest !== undefined || bytesOf(classic.train) + bytesOf(classic.test) <= CLASSIC_DIGEST_BYTES)
    dataset.info = describe(plan, isCheap ? await dataset.#classicDigest() : undefined)
    return dataset
  }

  async matches(digest: string): Promise<boolean> {
    return digest === this.info.fingerprint.digest || digest === this.plan.digest || digest === (await this.#classicDigest())
  }

  async close(): Promise<void> {
    await this.train.close()
    await this.test.close()
    await this.#storage.close()
  }

  async #classicDigest(): Promise<string | undefined> {
    const { classic, imageDigest, train } = this.plan
    if (classic === undefined) return undefined
    const digest = imageDigest ?? (await formatNamed(train.format).classicDigest?.(classic.train, classic.test, this.#storage))
    return digest === undefined || classic.validation === undefined ? digest : validationDigest(digest, classic.validation)
  }
}

/** Implements `read` for decoded images, which only need to be normalized. It returns undefined if the model has other inputs. */
function preloadedRead({ preprocessing }: DatasetPlan, split: SplitPlan, source: RecordSource): BasicSplit['read'] | undefined {
  const [input, second] = preprocessing.inputs
  if (second !== undefined || input.encoding !== 'image') return undefined
  const settings = input.settings as ImageSettings
  const size = settings.channels * settings.height * settings.width
  const [write, encodeLabels] = [createPlaneWriter(settings), labelEncoderOf(preprocessing)]
  const { selection, classMap } = split
  return (ids, into, labels) => {
    checkBuffers(ids, into, labels, size)
    const sourceIds = new Uint32Array(ids.length)
    for (let i = 0; i < ids.length; i++) sourceIds[i] = sourceId(selection, checkId(ids[i], selection.count))
    const columns = mapClasses(source.readNow(sourceIds), preprocessing, classMap)
    write(columns[settings.field] as NdArray[], into)
    labels.set(new Int32Array(encodeLabels(columns, ids.length).labels.data.buffer))
  }
}

function describe(plan: DatasetPlan, classicDigest: string | undefined): DatasetInfo {
  const { uri, preprocessing, notes, train, test } = plan
  const { windows } = preprocessing
  const inputs = preprocessing.inputs.map(({ encoding, settings, name }) => encodingNamed(encoding).tensors(settings, name))
  if (windows !== undefined) for (const tensor of inputs.flatMap(input => input.tensors)) tensor.shape = [windows.length, ...tensor.shape]
  const { tensors, limits, scaling } = inputs[0]!
  const shape = limits ?? tensors[0]!.shape
  const row = labelSettings(plan)
  const label = windows ? { ...row, shape: labelShapeOf(row.shape, windows), classes: row.classes * (windows.horizon ?? 1) } : row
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
    ...(plan.imageDigest !== undefined && (preprocessing.inputs[0].settings as ImageSettings).bgr && { bgr: true }),
    ...(label.names && { classNames: label.names }),
    notes,
    preprocessing,
    ...(plan.origin && { origin: plan.origin }),
    ...(plan.contents && { contents: plan.contents }),
    portable: classicDigest !== undefined && hasOnlyClassicOptions(parseUri(uri)),
    fingerprint: { count: train.selection.count, testCount: test.selection.count, ...layout, digest: classicDigest ?? plan.digest }
  }
}
