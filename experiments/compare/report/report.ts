import { stringify } from 'yaml'
import { bytes, count } from '../../../common/text/index.ts'
import { summariseHistogram } from '../../simulator/index.ts'
import type { Interval } from '../statistics.ts'
import type { Cell } from '../summary.ts'
import { targetText } from '../target.ts'
import type { Experiment, RunFailure } from '../types.ts'
import { type ValidationRow, validationText } from '../validation.ts'
import type { Figure, Measure } from './drawing.ts'
import { stalenessHistogram } from './figures.ts'

export interface ReportInit {
  experiment: Experiment
  /** The cells for both configured and tuned learning rates. */
  cells: readonly Cell[]
  figures: readonly { figure: Figure; svg: string }[]
  conclusions: string
  failures: readonly RunFailure[]
  /** Real runs paired with their simulations. */
  validation?: readonly ValidationRow[]
  /** The commands that reproduce the comparison. */
  commands: readonly string[]
  versions: Readonly<Record<string, string>>
  /** The user's notes, for example about the machine and its other load. */
  notes: readonly string[]
  /** The assumptions behind the results, one per list item. */
  assumptions: readonly string[]
  wall: number
}

/** Renders the report as one self-contained HTML page. */
export function html(init: ReportInit): string {
  const { experiment, figures, conclusions, failures } = init
  const sections = [
    `<h1>${escaped(experiment.title)}</h1>`,
    experiment.question === '' ? '' : `<p class="question">${escaped(experiment.question)}</p>`,
    `<p class="mode">${experiment.mode === 'simulated' ? 'Simulated: time is virtual, gradients are real.' : 'Real processes on one machine.'} ${escaped(setting(experiment))}</p>`,
    ...init.notes.map(note => `<p class="note">${escaped(note)}</p>`),
    '<h2>Conclusions</h2>',
    `<p>${escaped(conclusions)}</p>`,
    '<h2>Results</h2>',
    `<p>Values are the mean over seeds ± the half-width of its 95 % confidence interval (Student's t). Runs that diverged or did not finish are counted but excluded from the means. The target is ${escaped(targetText(experiment.target))}.</p>`,
    table(init.cells, experiment),
    measureSwitch(experiment, figures),
    ...figures.map(
      ({ figure, svg }) =>
        `<figure id="${figure.name}"${figure.measure === undefined ? '' : ` class="${figure.measure}"`}><h3>${escaped(figure.title)}</h3>${labelled(svg, figure)}<figcaption>${escaped(figure.caption)}</figcaption></figure>`
    ),
    failures.length === 0
      ? ''
      : `<h2>Failed runs</h2><ul>${failures.map(f => `<li>${escaped(f.spec.id)}: ${escaped(f.error)}</li>`).join('')}</ul>`,
    init.validation === undefined ? '' : validationSection(init.validation),
    init.assumptions.length === 0 ? '' : `<h2>Assumptions</h2><ul>${init.assumptions.map(a => `<li>${escaped(a)}</li>`).join('')}</ul>`,
    '<h2>Reproducing this report</h2>',
    `<pre>${escaped(init.commands.join('\n'))}</pre>`,
    `<details><summary>Experiment file</summary><pre>${escaped(stringify(experiment))}</pre></details>`,
    `<p>${Object.entries(init.versions)
      .map(([name, version]) => `${escaped(name)} ${escaped(version)}`)
      .join(
        ' · '
      )} · seeds ${experiment.seeds.join(', ')}${experiment.tune ? ` · tuning seeds ${experiment.tuneSeeds.join(', ')}` : ''} · total run time ${init.wall.toFixed(0)} s</p>`
  ]
  return `<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>${escaped(experiment.title)}</title>
<style>
body { font: 16px/1.5 "DejaVu Sans", Verdana, sans-serif; max-width: 62rem; margin: 2rem auto; padding: 0 1rem; color: #1a1a1a; background: #fff }
h1 { font-size: 1.6rem } h2 { font-size: 1.25rem; margin-top: 2.2rem } h3 { font-size: 1rem; margin: 0 0 .4rem }
table { border-collapse: collapse; font-size: .8rem; display: block; overflow-x: auto }
th, td { padding: .3rem .6rem; border-bottom: 1px solid #ddd; text-align: right; white-space: nowrap }
th:first-child, td:first-child, th:nth-child(2), td:nth-child(2) { text-align: left }
figure { margin: 2rem 0 } figure svg { max-width: 100%; height: auto } figcaption { font-size: .85rem; color: #444 }
#by-error:checked ~ .loss, #by-loss:checked ~ .error { display: none }
.mode, .note { color: #444 } pre { background: #f5f5f5; padding: .8rem; overflow-x: auto; font-size: .8rem }
</style>
</head>
<body>
${sections.filter(s => s !== '').join('\n')}
</body>
</html>
`
}

/** Renders the switch between error and loss curves, preset to the target's measure. The CSS requires it to be a sibling of the figures. */
function measureSwitch({ target }: Experiment, figures: ReportInit['figures']): string {
  const measures = (['error', 'loss'] as Measure[]).filter(measure => figures.some(({ figure }) => figure.measure === measure))
  if (measures.length < 2) return ''
  const first: Measure = 'loss' in target ? 'loss' : 'error'
  const choice = (measure: Measure) =>
    `<input type="radio" name="measure" id="by-${measure}"${measure === first ? ' checked' : ''}><label for="by-${measure}">test ${measure}</label>`
  return `<h2>Figures</h2>\nCurves show the ${measures.map(choice).join(' or the ')}`
}

function setting({ model, data, trainers, batch, samples, network, computeMs, mode }: Experiment): string {
  const where = mode === 'simulated' ? `, network ${network}, ${computeMs} ms per step` : ''
  return `${trainers} trainers, model ${model}, data ${data}, batch size ${batch} per trainer, ${count(samples)} samples${where}.`
}

function table(cells: readonly Cell[], { delays }: Experiment): string {
  const head = [
    'strategy',
    'delay',
    'learning rate',
    'time to target (s)',
    'accuracy (%)',
    'worst replica (%)',
    'loss',
    'time (s)',
    'samples/s',
    'sent',
    'updates',
    'staleness mean / p95 / max',
    'diverged',
    'unfinished',
    'failed'
  ]
  const tuning = cells.some(cell => cell.rate === 'tuned')
  const body = delays.flatMap(delay =>
    cells
      .filter(cell => cell.delay === delay)
      .map(cell => {
        const staleness = summariseHistogram(stalenessHistogram(cell))
        return [
          cell.label,
          delay,
          `${cell.lr}${tuning ? ` ${cell.rate === 'tuned' ? 'tuned' : 'configured'}` : ''}`,
          cell.time.n === 0
            ? ''
            : cell.reached === 0
              ? 'never'
              : `${formatInterval(cell.timeToTarget, 1e-3)}${cell.reached < cell.runs.size ? ` (${cell.reached} of ${cell.runs.size})` : ''}`,
          formatInterval(cell.accuracy, 100),
          formatInterval(cell.worstAccuracy, 100),
          formatInterval(cell.loss, 1, 3),
          formatInterval(cell.time, 1e-3),
          formatInterval(cell.throughput, 1, 0),
          Number.isNaN(cell.bytes.mean) ? '' : bytes(cell.bytes.mean),
          Number.isNaN(cell.updates.mean) ? '' : count(cell.updates.mean),
          staleness.count === 0 ? '' : `${staleness.mean.toFixed(2)} / ${staleness.p95} / ${staleness.max}`,
          `${cell.diverged} of ${cell.runs.size}`,
          String(cell.unfinished),
          String(cell.failed)
        ]
      })
  )
  return htmlTable(head, body)
}

function validationSection(rows: readonly ValidationRow[]): string {
  const head = ['strategy', 'delay', 'real (s)', 'simulated (s)', 'error (%)', 'accuracy, real (%)', 'accuracy, simulated (%)']
  const points = (fraction: number | undefined) => (fraction === undefined ? '' : (fraction * 100).toFixed(1))
  const body = rows.map(({ label, delay, realMs, predictedMs, calibration, accuracy }) => [
    label,
    delay,
    (realMs / 1000).toFixed(2),
    (predictedMs / 1000).toFixed(2),
    calibration ? 'calibration' : `${predictedMs < realMs ? '−' : '+'}${Math.abs((100 * (predictedMs - realMs)) / realMs).toFixed(0)}`,
    points(accuracy.real),
    points(accuracy.predicted)
  ])
  return `<h2>Validation against real runs</h2><p>${escaped(validationText)}</p>${htmlTable(head, body)}`
}

function htmlTable(head: string[], body: string[][]): string {
  const row = (cellsOf: string[], tag: string) => `<tr>${cellsOf.map(cell => `<${tag}>${escaped(cell)}</${tag}>`).join('')}</tr>`
  return `<table><thead>${row(head, 'th')}</thead><tbody>${body.map(cellsOf => row(cellsOf, 'td')).join('\n')}</tbody></table>`
}

/** Formats an interval as `12.3 ± 0.4`. Unless `digits` is given, the precision follows the width of the interval. */
function formatInterval({ n, mean, half }: Interval, scale: number, digits?: number): string {
  if (n === 0) return ''
  const value = mean * scale
  const width = (half ?? 0) * scale
  const places = digits ?? Math.max(0, Math.min(4, 2 - Math.floor(Math.log10(Math.max(width > 0 ? width * 10 : Math.abs(value), 1e-4)))))
  return half === undefined ? value.toFixed(places) : `${value.toFixed(places)} ± ${width.toFixed(places)}`
}

/** Adds alternative text for screen readers to an SVG. */
function labelled(svg: string, { title, caption }: Figure): string {
  // A replacement string would expand `$&` and `$'` in a user's label.
  return svg.replace('<svg ', () => `<svg role="img" aria-label="${escaped(`${title}. ${caption}`)}" `)
}

function escaped(text: string): string {
  return text.replaceAll('&', '&amp;').replaceAll('<', '&lt;').replaceAll('>', '&gt;').replaceAll('"', '&quot;')
}
