// The steps that a time series adds to the planning of a dataset.
import { InvalidParametersError } from '../../common/index.ts'
import { cellRules } from '../encodings/cleaning.ts'
import { counted, quote } from '../formats/tables/common.ts'
import type { Field, IndexContext } from '../formats/types.ts'
import { fieldsOf } from '../records/batch-encoder.ts'
import { type ChosenFields, findField } from '../records/choose-fields.ts'
import { isScanned } from '../records/duplicates.ts'
import type { IndexedSplit } from '../records/find-splits.ts'
import { planCleaning, tableColumns } from '../records/plan-cleaning.ts'
import { blocksPerWindow } from '../records/record-source.ts'
import type { SelectedRecords } from '../records/selected-records.ts'
import { splitByKeys } from '../records/split-by-column.ts'
import { type HoldOut, type Selection, without } from '../selection.ts'
import type { ModelDescription, Preprocessing, Windows } from '../types.ts'
import type { RowLinks } from './axis.ts'
import { countCopiedWindows } from './copies.ts'
import { chooseTimeColumn, findTimeColumns } from './find-time.ts'
import { orderRows, type RowOrder } from './order.ts'
import { findSeason } from './season.ts'
import { countSeries, noWindowError, selectLastWindows, selectWindows } from './windows.ts'

type SplitPlan = IndexedSplit & { selection: Selection; classMap?: number[]; links?: RowLinks; sampleRows?: Uint32Array }

/** Orders the rows of a dataset's sources, and turns its splits of rows into splits of windows. */
export class SeriesPlanner {
  /** Planning completes these with what it finds in the training data. */
  readonly windows: Windows
  readonly #source: string
  readonly #context: IndexContext
  readonly #model: ModelDescription | undefined
  readonly #orders = new Map<IndexedSplit['index'], Promise<RowOrder>>()
  /** The columns whose empty cells at the end of a series mark the rows to forecast. */
  #targets: string[] = []

  /**
   * @param source - names the data in messages
   * @param model - the trained model that the data is read for
   */
  constructor(windows: Windows, source: string, context: IndexContext, model: ModelDescription | undefined) {
    this.windows = { ...windows }
    this.#source = source
    this.#context = context
    this.#model = model
  }

  /** Finds the columns of the times and of the targets, and returns the fields of the windows. */
  async adaptFields(chosen: ChosenFields, split: IndexedSplit): Promise<ChosenFields> {
    const { windows } = this
    if (windows.time === undefined) await this.#findTime(chosen.labels, split)
    if (windows.splitsAtGaps && windows.time === undefined && this.#model === undefined) {
      throw new InvalidParametersError('gaps=split needs the times of the rows; add --data-option time=COLUMN')
    }
    if (windows.horizon !== undefined) this.#targets = this.#targetsAmong(chosen).map(field => field.name)
    return this.#model === undefined ? this.#defaultInputs(chosen) : chosen
  }

  async #findTime(labels: Field[], split: IndexedSplit): Promise<void> {
    const { options, note, useNewTableRule = () => true } = this.#context
    const { series } = this.windows
    const ignored = options.peek('ignore').flatMap(list => [list, ...list.split(',')])
    const isFree = (field: Field) => !labels.includes(field) && field.name !== series && !ignored.some(name => findField([field], name))
    const find = () => findTimeColumns(split.index.fields.filter(isFree), series, split, this.#context)
    // A model that was trained without times gets the rows in the order of the file, as it did in training.
    const keepsOrder = this.#model !== undefined && this.#model.preprocessing.windows!.axis === undefined
    if (keepsOrder || !useNewTableRule(3)) {
      // Dates that cannot be read say nothing about the order.
      const columns = await find().catch(error => (error instanceof InvalidParametersError ? [] : Promise.reject(error)))
      if (columns.length === 0 || columns.some(column => column.isAscending)) return
      const [{ name }] = columns
      note(`the rows are read in the order of the file, which is not that of ${quote(name)}; --data-option time=${name} sorts them`)
      return
    }
    const time = chooseTimeColumn(await find())
    if (time === undefined) return
    note(`${quote(time)} is taken for the time of the rows, as with --data-option time=${time}`)
    const axis = this.#model?.preprocessing.windows?.axis
    Object.assign(this.windows, { time }, axis && { axis })
  }

  /** Without labels, the targets are the inputs that hold their past. */
  #targetsAmong({ inputs, labels }: ChosenFields): Field[] {
    // Table rules 2 skip the rows without a target as bad ones, and divide the data with them.
    if (labels.length > 0 || this.#model === undefined) return this.#context.useNewTableRule?.(3) === false ? [] : labels
    const { preprocessing } = this.#model
    const fields = inputs.flatMap(input => input.fields)
    return tableColumns(preprocessing.inputs).flatMap(({ name }, i) => (preprocessing.label.fields.includes(name) ? [fields[i]] : []))
  }

  /** A forecast sees the past of its targets, and no model sees the columns that order the rows, unless the option `dates` names them. */
  #defaultInputs({ inputs, labels }: ChosenFields): ChosenFields {
    const { time, series, horizon } = this.windows
    const other = [...inputs.flatMap(input => input.fields), ...labels].find(({ type }) => type !== 'number' && type !== 'string')
    if (other !== undefined) {
      throw new InvalidParametersError(`windows are made of numbers and text, but ${quote(other.name)} is of type ${other.type}`)
    }
    if (this.#context.options.has('tokenizer')) throw new InvalidParametersError('windows cannot contain tokens; remove the tokenizer')
    if (this.#context.options.has('input')) return { inputs, labels }
    const dates = this.#context.options.peek('dates').flatMap(list => list.split(','))
    const isInput = (field: Field) => (field.name !== time && field.name !== series) || dates.some(name => findField([field], name))
    const fields = [...(horizon === undefined ? [] : labels), ...inputs[0].fields.filter(isInput)]
    if (fields.length > 0) return { inputs: [{ ...inputs[0], fields }], labels }
    throw new InvalidParametersError(
      `${this.#source} has no input besides the label; add --data-option horizon=H to forecast it from its past`
    )
  }

  /** Reads the times and series of the splits' rows, reports the rows that lack them as bad, and removes the rows to forecast. */
  async order(train: SplitPlan, test: SplitPlan): Promise<void> {
    const { windows } = this
    const order = await this.#orderOf(train)
    if (order.ends.length === 0 && order.future.length > 0) {
      throw new InvalidParametersError(`${this.#targetNames()} is empty in every row of ${this.#source}; a forecast needs its past values`)
    }
    const isNew = this.#model === undefined && this.#context.useNewTableRule?.(3) !== false
    // Separate test data is compared with this axis.
    if (isNew && order.axis !== undefined) windows.axis = order.axis
    for (const split of [train, test]) {
      const own = await this.#orderOf(split)
      split.selection = without(split.selection, own.future)
    }
    const season = isNew && windows.horizon !== undefined ? (windows.season ?? findSeason(order, train.selection, windows.axis)) : undefined
    if (season !== undefined) windows.season = season
  }

  /** Holds out the latest rows. */
  async holdOutLatest(split: IndexedSplit, rule: HoldOut | undefined): Promise<{ train: Selection; test: Selection }> {
    return splitByKeys((await this.#orderOf(split)).places, rule)
  }

  /**
   * Replaces the rows that the splits select with their windows.
   *
   * @param predicts - whether the data is read without labels. A model with a horizon then forecasts what follows its end.
   * @throws InvalidParametersError if a split has rows but no window
   */
  async selectWindows(train: SplitPlan, test: SplitPlan, predicts: boolean): Promise<void> {
    const { windows } = this
    const forecasts = predicts && windows.horizon !== undefined
    // Nothing is learned or scored, so the rows that follow the split get predictions too.
    const contexts = predicts && train.index === test.index ? [test.selection, train.selection] : []
    const rows = [train, test].map(({ selection }) => selection.count)
    const needed = windows.length + (forecasts ? 0 : (windows.horizon ?? 0))
    for (const [i, split] of [train, test].entries()) {
      const order = await this.#orderOf(split)
      this.#noteFuture(order, forecasts)
      if (rows[i] === 0) continue
      const selection = forecasts ? this.#withoutIncomplete(split.selection, order) : split.selection
      split.links = order.links
      split.selection = forecasts
        ? selectLastWindows(selection, order, windows, this.#context)
        : selectWindows(selection, order.links, windows, contexts[i])
      const what = rows[1] === 0 ? this.#source : `the ${i === 0 ? 'training' : 'test'} split of ${this.#source}`
      const advice = i === 1 ? 'raise --test-fraction, or shorten the window' : 'give it longer series, or train with a shorter window'
      if (split.selection.count === 0) throw noWindowError(forecasts ? `the end of ${what}` : what, rows[i], needed, advice)
      if (forecasts) continue
      const { all, unused } = countSeries(selection, split.selection, order)
      if (unused > 0)
        this.#context.note(`${what} leaves out ${unused} of its ${all} series, because a window needs ${needed} consecutive rows`)
    }
    if (forecasts) return
    if (this.#model === undefined && this.#context.useNewTableRule?.(3) !== false) numberByTime(train, await this.#orderOf(train))
    const tested = rows[1] === 0 ? '' : `, and the ${rows[1]} rows of the test split give ${test.selection.count}`
    this.#context.note(`${counted(rows[0], 'row')} give ${counted(train.selection.count, 'window')}${tested}`)
  }

  /**
   * Reports how many test windows equal a training window.
   *
   * @param rows - the rows of both splits
   */
  async noteCopies(preprocessing: Preprocessing, rows: SelectedRecords[], plans: SplitPlan[]): Promise<void> {
    const { count } = plans[1].selection
    if (count === 0 || !rows.every(isScanned)) return
    const splits = plans.map(({ links, selection, classMap }, i) => ({ records: rows[i], links: links!, windows: selection, classMap }))
    const equal = await countCopiedWindows(fieldsOf(preprocessing), preprocessing, splits)
    if (equal === 0) return
    this.#context.note(
      `${equal} of ${counted(count, 'test window')} ${equal === 1 ? 'equals' : 'equal'} a training window, so the test score may be ` +
        'too high; remove the rows that both splits have'
    )
  }

  #noteFuture({ future, describe }: RowOrder, forecasts: boolean): void {
    if (future.length === 0) return
    const rows = `${this.#targetNames()} is empty in the last ${counted(future.length, 'row')}`
    const where = `${this.windows.series === undefined ? 'from' : 'of their series, such as'} ${describe(future[0])}`
    const effect = forecasts
      ? `the forecast starts there and covers ${counted(this.windows.horizon!, 'row')}`
      : 'they are left out, and mesh predict forecasts them'
    this.#context.note(`${rows} ${where}; ${effect}`)
  }

  /**
   * A forecast from the mean in place of a recent target would be far off, so a window must have all its targets.
   *
   * @throws InvalidParametersError if the last window of every series lacks one
   */
  #withoutIncomplete(selection: Selection, { incomplete, ends, links, describe }: RowOrder): Selection {
    const isIncomplete = new Set(incomplete)
    const found = ends.flatMap(end => {
      for (let id = end, i = 0; id >= 0 && i < this.windows.length; id = links.previous[id], i++) if (isIncomplete.has(id)) return id
      return []
    })
    if (found.length === 0) return selection
    const problem = `${describe(found[0])}: ${this.#targetNames()} is empty, but a forecast needs it in the last ${counted(this.windows.length, 'row')}`
    if (found.length === ends.length) throw new InvalidParametersError(`${problem}; fill it in, or remove the row`)
    this.#context.note(problem)
    return without(selection, found)
  }

  #targetNames(): string {
    return this.#targets.map(quote).join(' or ')
  }

  #orderOf(split: IndexedSplit): Promise<RowOrder> {
    if (!this.#orders.has(split.index)) {
      const { options } = this.#context
      const cleaning = this.#model?.preprocessing.cleaning ?? planCleaning([], options)
      const targets = { names: this.#targets, rules: cellRules(cleaning)('') }
      this.#orders.set(split.index, orderRows(this.windows, targets, split, this.#context))
    }
    return this.#orders.get(split.index)!
  }
}

/** Numbers the windows by their times, so that training does not depend on the order of the file. A large file must be read in its own. */
function numberByTime(split: SplitPlan, { places, series }: RowOrder): void {
  const { selection, index } = split
  if (blocksPerWindow(index) < (index.blocks?.length ?? 1)) return
  const rows = selection.ids.toSorted((a, b) => places[a] - places[b] || series[a] - series[b])
  if (rows.some((row, i) => row !== selection.ids[i])) split.sampleRows = rows
}
