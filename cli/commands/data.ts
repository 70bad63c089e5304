import { writeFile } from 'node:fs/promises'
import { resolve } from 'node:path'
import { Command } from 'commander'
import { InvalidParametersError } from '../../common/index.ts'
import { count, percent, plain, significant, table } from '../../common/text/index.ts'
import type { DataSummary, SplitStatistics } from '../../datasets/index.ts'
import { type DataFlags, dataUri } from '../../library/commands.ts'
import { DATA_HELP, readingOptions } from '../../training/spec/index.ts'
import type { Context } from '../context.ts'
import { addFlags, subcommand, text } from '../options.ts'
import { className, dataLines, shapeText } from '../terminal/data-summary.ts'

interface ShowFlags extends DataFlags {
  loss?: string
  sheet?: string | false
}

const DEFAULT_SHEET = 'contact-sheet.png'
/** With more classes than this, the table shows the most and the least frequent ones. */
const MAX_CLASS_ROWS = 30

type Statistics = { train: SplitStatistics; test?: SplitStatistics }

export function dataCommand(context: Context): Command {
  const show = subcommand('show', "print a dataset's splits, shapes, value ranges and class counts, and draw some of its images")
  addFlags(show.argument('<uri>', DATA_HELP), readingOptions)
    .flag('--loss <name>', 'read the labels as mesh train does with this loss', text)
    .flag('--sheet <file>', `the PNG file for the contact sheet of images (default: ${DEFAULT_SHEET})`, text)
    .option('--no-sheet', 'do not write a contact sheet')
    .action((uri: string, flags: ShowFlags) => showData(context, uri, flags))
  return new Command('data').description('inspect datasets').addCommand(show)
}

async function showData(context: Context, uri: string, flags: ShowFlags): Promise<void> {
  const { output, cwd } = context
  const { measureSplit, openDataset, previewImages, summarize, withPreset } = await import('../../datasets/index.ts')
  const onProgress = (done: number, total: number) => output.setLive(`reading the data: ${percent(done / total, 0)}`)
  const data = withPreset(dataUri(uri, flags, cwd))
  const dataset = await openDataset(data, { model: { loss: flags.loss }, onProgress }).finally(() => output.endLive())
  try {
    const summary = summarize(dataset)
    output.lines(dataLines(summary))
    for (const note of dataset.notes ?? []) output.warn(note)
    const statistics: Statistics = { train: await measureSplit(dataset, dataset.train) }
    if (dataset.test.count > 0) statistics.test = await measureSplit(dataset, dataset.test)
    const png = flags.sheet === false ? undefined : await previewImages(dataset)
    const sheet = png === undefined ? null : await writeSheet(resolve(cwd, flags.sheet || DEFAULT_SHEET), png)
    const { preprocessing = null, fingerprint } = dataset
    output.record({ type: 'data', ...summary, statistics, preprocessing, digest: fingerprint.digest, sheet })
    output.lines([...rangeLines(summary, statistics, output.columns), ...classLines(summary, statistics, output.columns)])
    if (sheet !== null) output.line(`\ncontact sheet ${plain(sheet)}`)
  } finally {
    await dataset.close()
  }
}

async function writeSheet(path: string, png: Uint8Array): Promise<string> {
  if (!path.toLowerCase().endsWith('.png')) throw new InvalidParametersError(`--sheet must end in .png, but it is ${path}`)
  await writeFile(path, png).catch((cause: NodeJS.ErrnoException) => {
    throw new InvalidParametersError(`cannot write ${path} (${cause.code}); choose another file with --sheet, or pass --no-sheet`, {
      cause
    })
  })
  return path
}

function rangeLines({ inputs, labels, samples }: DataSummary, statistics: Statistics, columns: number): string[] {
  const splits = Object.entries(statistics) as ['train' | 'test', SplitStatistics][]
  const rows = splits.flatMap(([split, found]) =>
    [...inputs.map(input => [input, found.inputs[input.name]] as const), [labels, found.targets] as const].flatMap(([tensor, range]) =>
      range === undefined
        ? []
        : [[split, plain(tensor.name), tensor.type, shapeText(tensor) || '1', ...[range.min, range.max, range.mean].map(significant)]]
    )
  )
  const sampled = splits.filter(([split, found]) => found.samples < samples[split])
  const parts = sampled.map(([split, found]) => `${count(found.samples)} of the ${split === 'train' ? 'training' : split} samples`)
  const note = parts.length === 0 ? [] : [`the statistics cover ${parts.join(' and ')}`]
  return ['', ...note, ...table(['SPLIT', 'TENSOR', 'TYPE', 'SHAPE', 'MIN', 'MAX', 'MEAN'], rows, { columns })]
}

function classLines({ classes, classNames }: DataSummary, { train, test }: Statistics, columns: number): string[] {
  const counts = train.classCounts
  if (counts === undefined) return []
  const row = (index: number): string[] => {
    const name = classNames?.[index]
    const found = [counts, ...(test === undefined ? [] : [test.classCounts!])].map(split => count(split[index] ?? 0))
    return [String(index), ...(classNames === undefined ? [] : [name === undefined ? '' : plain(className(name))]), ...found]
  }
  const head = ['CLASS', ...(classNames === undefined ? [] : ['NAME']), 'TRAIN', ...(test === undefined ? [] : ['TEST'])]
  if (classes <= MAX_CLASS_ROWS) return ['', ...table(head, [...Array(classes).keys()].map(row), { columns })]
  const present = Object.keys(counts).map(Number)
  const byFrequency = present.sort((a, b) => counts[b]! - counts[a]!)
  const shown = [...new Set([...byFrequency.slice(0, MAX_CLASS_ROWS / 2), ...byFrequency.slice(-MAX_CLASS_ROWS / 2)])]
  const title = `${count(present.length)} of ${count(classes)} classes occur; these are the most and the least frequent`
  return ['', title, ...table(head, shown.map(row), { columns })]
}
