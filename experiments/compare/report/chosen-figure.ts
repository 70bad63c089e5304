/** Draws the main figure of a report with the curves and the labels that the user has chosen. */
import { InvalidParametersError } from '../../../common/index.ts'
import type { Cell } from '../summary.ts'
import type { Experiment, Runs } from '../types.ts'
import { type Figure, labels } from './drawing.ts'
import { figuresOf, mainFigure } from './figures.ts'

export interface FigureChoice {
  /** The name of one of the report's figures, such as `loss-by-time`. @default the one that answers the experiment's question */
  name?: string | undefined
  /** The labels of the variants to draw, in order. `LABEL=TEXT` also gives one another label. @default all */
  curves?: readonly string[] | undefined
  /** The titles of the axes. */
  xLabel?: string | undefined
  yLabel?: string | undefined
}

/** The name of the chosen figure's files. The report keeps the complete figure too. */
const CHOSEN = 'chosen'

interface ReportFigures {
  drawn: Figure[]
  /** The name of the main one. */
  main: string | undefined
  /** Why the choice cannot be drawn. Throw it after the report is written, so that a mistyped label does not cost the report. */
  error?: InvalidParametersError
}

/** @param asked - the experiment without the baselines that were added to it, which decides the main figure by default */
export function reportFigures(
  { experiment, cells, tuning }: { experiment: Experiment; cells: readonly Cell[]; tuning?: Runs },
  choice: FigureChoice = {},
  asked = experiment
): ReportFigures {
  const drawn = figuresOf(experiment, cells, tuning)
  const main = mainFigure(asked, drawn)?.name
  if (Object.values(choice).every(value => value === undefined)) return { drawn, main }
  try {
    const { name = main } = choice
    if (!drawn.some(figure => figure.name === name))
      throw new InvalidParametersError(`the report has no figure '${name ?? ''}'; use one of ${drawn.map(({ name }) => name).join(', ')}`)
    return { drawn: [...drawn, drawChosen(experiment, cells, tuning, { ...choice, name })], main: CHOSEN }
  } catch (error) {
    if (!(error instanceof InvalidParametersError)) throw error
    return { drawn, main, error }
  }
}

function drawChosen(experiment: Experiment, cells: readonly Cell[], tuning: Runs | undefined, choice: FigureChoice): Figure {
  const texts = textsOf(labels(experiment), choice.curves ?? labels(experiment))
  const relabel = <T extends { label: string }>(item: T): T[] => (texts.has(item.label) ? [{ ...item, label: texts.get(item.label)! }] : [])
  const strategies = Array.from(texts, ([label, text]) => ({
    ...experiment.strategies.find(variant => variant.label === label)!,
    ...(text !== label && { label: text, isRenamed: true })
  }))
  const relabelRuns = <T extends { spec: { label: string } }>(runs: readonly T[]): T[] =>
    runs.flatMap(run => relabel(run.spec).map(spec => ({ ...run, spec })))
  const own = tuning && { results: relabelRuns(tuning.results), failures: relabelRuns(tuning.failures) }
  const figure = figuresOf({ ...experiment, strategies }, cells.flatMap(relabel), own).find(({ name }) => name === choice.name)
  if (figure === undefined)
    throw new InvalidParametersError(
      `the chosen curves have nothing to show in the figure ${choice.name}; choose others, or another --figure`
    )
  const { title, caption, spec } = figure
  setAxisTitles(spec, { x: choice.xLabel, y: choice.yLabel })
  return { name: CHOSEN, title, caption, spec }
}

/** Returns the text of each chosen label. A label may itself contain `=`, so the longest one that fits is meant. */
function textsOf(known: readonly string[], curves: readonly string[]): Map<string, string> {
  const texts = new Map<string, string>()
  for (const curve of curves) {
    const [label] = known.filter(label => curve === label || curve.startsWith(`${label}=`)).sort((a, b) => b.length - a.length)
    if (label === undefined)
      throw new InvalidParametersError(`--curve '${curve}' names no curve; use one of ${known.map(label => `'${label}'`).join(', ')}`)
    const text = curve === label ? label : curve.slice(label.length + 1).trim()
    if (text === '') throw new InvalidParametersError(`--curve '${curve}' gives an empty label; write one after the =`)
    if (texts.has(label) || [...texts.values()].includes(text))
      throw new InvalidParametersError(`--curve '${curve}' repeats a curve or a label; give each only once`)
    texts.set(label, text)
  }
  return texts
}

/** Replaces the titles of the axes in every layer of a Vega-Lite specification. */
function setAxisTitles(spec: Record<string, unknown>, titles: Record<'x' | 'y', string | undefined>): void {
  const encoding = (spec['encoding'] ?? {}) as Record<string, { field?: string; title?: string | null } | undefined>
  for (const [axis, title] of Object.entries(titles)) if (title !== undefined && encoding[axis]?.field) encoding[axis].title = title
  for (const part of [spec['spec'], spec['layer']].flat()) if (part !== undefined) setAxisTitles(part as Record<string, unknown>, titles)
}
