import { stringify } from 'yaml'
import { settingsOf } from '../experiment.ts'
import { failuresOf, resultsOf, type Study } from '../study.ts'
import { subjectOf } from '../subject.ts'
import { type Cell, primaryCells } from '../summary.ts'
import { targetText } from '../target.ts'
import type { Experiment } from '../types.ts'
import { validationText } from '../validation.ts'
import { againstBaselines } from './against-baselines.ts'
import type { Figure, Measure } from './drawing.ts'
import { type Finding, findingsOf, scopeOf } from './findings.ts'
import { TARGETS_EXPLAINED } from './races.ts'
import { costTable, learningTable, replicaTable, type Table, validationTable } from './result-tables.ts'
import { warningsOf } from './warnings.ts'

export interface ReportInit {
  study: Study
  /** The cells for both configured and tuned learning rates. */
  cells: readonly Cell[]
  figures: readonly { figure: Figure; svg: string }[]
  /** The name of the figure that follows the findings. */
  main?: string
}

/** Renders the report as one self-contained HTML page. */
export function html({ study, cells, figures, main }: ReportInit): string {
  const { experiment, validation, assumptions } = study
  const failures = failuresOf(study)
  const configured = cells.filter(cell => cell.rate === 'given')
  const named = (name: string | undefined) => figures.filter(({ figure }) => figure.name === name).map(figureElement)
  const others = figures.filter(({ figure }) => figure.name !== main && figure.name !== 'learning-rate')
  const learning = (of: readonly Cell[]) => learningTable(experiment, of)
  const sections = [
    `<h1>${escaped(experiment.title)}</h1>`,
    experiment.question === '' ? '' : `<p class="question">${escaped(experiment.question)}</p>`,
    findingsElement(findingsOf(study, cells)),
    listElement('Warnings', warningsOf(study)),
    ...named(main),
    ...againstBaselines(study, cells).map(({ topic, table }) => (table === undefined ? '' : tableElement(table, topic))),
    study.baselines === undefined ? '' : `<p>${TARGETS_EXPLAINED}</p>`,
    '<h2>Setup</h2>',
    `<p>${escaped(`${setting(experiment)} ${scopeOf(study, cells)}`)}</p>`,
    ...study.notes.map(note => `<p class="note">${escaped(note)}</p>`),
    ...resultTables(experiment, primaryCells(cells)),
    ...(experiment.tune
      ? [
          '<h2>Sensitivity to the learning rate</h2>',
          ...named('learning-rate'),
          ...tables(experiment, configured, 'Without tuning', learning)
        ]
      : []),
    ...moreFigures(experiment, others),
    listElement(
      'Failed runs',
      failures.map(({ spec, error }) => `${spec.id}: ${error}`)
    ),
    validation === undefined
      ? ''
      : `<h2>Validation against real runs</h2><p>${escaped(validationText)}</p>${tableElement(validationTable(validation.rows))}`,
    listElement('Assumptions', assumptions),
    '<h2>Reproducing this report</h2>',
    `<pre>${escaped(study.commands.join('\n'))}</pre>`,
    `<details><summary>Experiment file</summary><pre>${escaped(stringify(settingsOf(experiment)))}</pre></details>`,
    `<p>${escaped(provenance(study))}</p>`
  ]
  return page(experiment.title, sections)
}

export function findingsElement(findings: readonly Finding[]): string {
  const items = findings.map(({ topic, text }) => `<li><strong>${escaped(topic)}.</strong> ${escaped(text)}</li>`)
  return `<h2>Findings</h2>\n<ol>${items.join('\n')}</ol>`
}

/** Renders a section with a list, unless that is empty. */
export function listElement(heading: string, items: readonly string[]): string {
  return items.length === 0 ? '' : `<h2>${heading}</h2><ul>${items.map(text => `<li>${escaped(text)}</li>`).join('')}</ul>`
}

export function resultTables(experiment: Experiment, cells: readonly Cell[]): string[] {
  return [
    '<h2>Results</h2>',
    `<p>Values are the mean over seeds ± the half-width of its 95 % confidence interval (Student's t), which needs three seeds. Here the baseline is one of the strategies that you have listed, and a speedup above 1 means less time. Speedups and differences have their interval in parentheses. Runs that diverged or did not finish are excluded from the means. The target is ${escaped(targetText(experiment.target))}.</p>`,
    ...tables(experiment, cells, 'Learning', own => learningTable(experiment, own)),
    ...tables(experiment, cells, 'Cost of a run', own => costTable(experiment, own)),
    ...tables(experiment, cells, 'Loss and replicas', own => replicaTable(own, experiment))
  ]
}

export function moreFigures(experiment: Experiment, figures: ReportInit['figures']): string[] {
  return figures.length === 0 ? [] : ['<h2>More figures</h2>', measureSwitch(experiment, figures), ...figures.map(figureElement)]
}

/** @param sections - HTML */
export function page(title: string, sections: string[]): string {
  return `<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>${escaped(title)}</title>
<style>
body { font: 16px/1.5 "DejaVu Sans", Verdana, sans-serif; max-width: 62rem; margin: 2rem auto; padding: 0 1rem; color: #1a1a1a; background: #fff }
h1 { font-size: 1.6rem } h2 { font-size: 1.25rem; margin-top: 2.2rem } h3 { font-size: 1rem; margin: 0 0 .4rem }
ol li { margin-bottom: .5rem } .table { overflow-x: auto; margin: 1.4rem 0 }
table { border-collapse: collapse; font-size: .8rem; width: 100% } caption { text-align: left; font-weight: bold; font-size: 1rem }
th, td { padding: .3rem .5rem; border-bottom: 1px solid #ddd; text-align: right } th { vertical-align: bottom }
th:first-child, td:first-child { text-align: left }
figure { margin: 2rem 0 } figure svg { max-width: 100%; height: auto } figcaption { font-size: .85rem; color: #444 }
#by-error:checked ~ .loss, #by-loss:checked ~ .error { display: none }
.note { color: #444 } pre { background: #f5f5f5; padding: .8rem; white-space: pre-wrap; font-size: .8rem }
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
  return `Curves show the ${measures.map(choice).join(' or the ')}`
}

function setting({ strategies, trainers, batch, network, computeMs, mode, script }: Experiment): string {
  const unless = strategies.some(variant => variant.trainers !== undefined || variant.batch !== undefined)
  const size = `${unless ? 'Unless a variant sets its own, the' : 'The'} number of trainers is ${trainers} and the batch size per trainer is ${batch}.`
  if (mode === 'real')
    return `The trainers are real processes. ${script === undefined ? size : `Unless a variant sets its own, their number is ${trainers}.`}`
  const step = `A step of ${batch} samples takes ${computeMs} ms, and the network is ${network}.`
  const scaled = strategies.some(variant => (variant.batch ?? batch) !== batch)
  return `The gradients are real. ${size} ${step}${scaled ? " A step's time is proportional to its batch size." : ''}`
}

function provenance(study: Study): string {
  const { experiment, versions, machine } = study
  // A run whose tuned rate is the configured one is listed twice.
  const runs = new Map(resultsOf(study).map(run => [run.spec.id, run.wall]))
  return [
    `gradmesh ${versions.gradmesh} (code ${versions.code})`,
    ...(subjectOf(experiment).needsPytorch ? [] : [`ONNX Runtime ${versions.onnxruntime}`]),
    `Node ${versions.node}`,
    `on ${machine}`,
    `seeds ${experiment.seeds.join(', ')}`,
    ...(experiment.tune ? [`tuning seeds ${experiment.tuneSeeds.join(', ')}`] : []),
    `total run time ${[...runs.values()].reduce((sum, wall) => sum + wall, 0).toFixed(0)} s`
  ].join(' · ')
}

/** Renders one table per delay model. */
function tables({ delays }: Experiment, cells: readonly Cell[], title: string, tableOf: (cells: readonly Cell[]) => Table): string[] {
  return [...Map.groupBy(cells, cell => cell.delay)].map(([delay, own]) =>
    tableElement(tableOf(own), delays.length > 1 ? `${title} (${delay})` : title)
  )
}

export function tableElement({ head, rows }: Table, caption?: string): string {
  const row = (texts: string[], tag: string) => `<tr>${texts.map(text => `<${tag}>${escaped(text)}</${tag}>`).join('')}</tr>`
  const title = caption === undefined ? '' : `<caption>${escaped(caption)}</caption>`
  const body = rows.map(texts => row(texts, 'td')).join('\n')
  return `<div class="table"><table>${title}<thead>${row(head, 'th')}</thead><tbody>${body}</tbody></table></div>`
}

export function figureElement({ figure, svg }: ReportInit['figures'][number]): string {
  const { name, measure, title, caption } = figure
  return `<figure id="${name}"${measure === undefined ? '' : ` class="${measure}"`}><h3>${escaped(title)}</h3>${labelled(svg, figure)}<figcaption>${escaped(caption)}</figcaption></figure>`
}

/** Adds alternative text for screen readers to an SVG. */
function labelled(svg: string, { title, caption }: Figure): string {
  // A replacement string would expand `$&` and `$'` in a user's label.
  return svg.replace('<svg ', () => `<svg role="img" aria-label="${escaped(`${title}. ${caption}`)}" `)
}

export function escaped(text: string): string {
  return text.replaceAll('&', '&amp;').replaceAll('<', '&lt;').replaceAll('>', '&gt;').replaceAll('"', '&quot;')
}
