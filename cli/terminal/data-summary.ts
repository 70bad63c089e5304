import { count, cut, plain } from '../../common/text/index.ts'
import type { DataOrigin, DataSummary, TensorSpec } from '../../datasets/index.ts'

const LISTED_CLASSES = 10
const MAX_NAME_COLUMNS = 24
const STANDARDIZED = 'inputs: columns of numbers are standardized; other programs must do the same to use the model (docs/train/export.md)'

/** Formats a tensor's shape, as in `3×32×32`, with `any` for a size that varies. */
export function shapeText({ shape }: TensorSpec): string {
  return shape.map(size => (size === -1 ? 'any' : size)).join('×')
}

/** Returns the lines that say what was found in a dataset. */
export function dataLines(summary: DataSummary): string[] {
  const { format, samples, inputs, labels, classes, targets, classNames, labelColumns, standardized, audio = [] } = summary
  const test = samples.test === 0 ? 'no' : count(samples.test)
  const shapes = inputs.map(input => (inputs.length > 1 ? `${input.name} ${shapeText(input)}` : shapeText(input))).join(', ')
  const column = labelColumns === undefined ? '' : ` in ${labelColumns.map(name => `'${name}'`).join(', ')}`
  const names = classNames?.slice(0, LISTED_CLASSES).map(name => cut(className(name), MAX_NAME_COLUMNS))
  const listed = names === undefined ? '' : `: ${names.join(', ')}${classes > names.length ? ', …' : ''}`
  const each = labels.shape.length === 0 ? '' : targets ? ', with any number of them per sample' : ', with one label per position'
  const outputs =
    targets && names === undefined
      ? `${count(classes)} regression target${classes === 1 ? '' : 's'}${column}`
      : `${count(classes)} classes${column}${each}${listed}`
  return [
    `data: ${count(samples.train)} training and ${test} test samples of shape ${shapes} (${format})`,
    ...(summary.origin ? [originLine(summary.origin)] : []),
    ...(standardized ? [STANDARDIZED] : []),
    ...audio.map(settings => `sound: ${settings}`),
    `labels: ${outputs}`
  ].map(plain)
}

function originLine({ train, test, labels }: DataOrigin): string {
  const files = ({ count: all, first }: DataOrigin['train']) =>
    all === 1 ? first[0] : `${count(all)} files (${first.join(', ')}${all > first.length ? ', …' : ''})`
  const splits = test === undefined ? files(train) : `${files(train)} for training, and ${files(test)} for testing`
  return `files: ${splits}${labels === undefined ? '' : `; the labels come from ${labels}`}`
}

/** Quotes a class name that would be hard to recognize in a list, such as a token that is a space. */
export function className(name: string): string {
  return /^[\p{L}\p{N}-]([^,\p{C}]*\S)?$/u.test(name) ? name : JSON.stringify(name)
}
