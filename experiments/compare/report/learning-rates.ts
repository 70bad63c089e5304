import { choiceOf, dimensionsOf, isRate, trialsOf } from '../tuning.ts'
import type { Experiment, Runs } from '../types.ts'
import { base, colour, dash, type Figure } from './drawing.ts'
import { metricName } from './wording.ts'

/** The unit in which each metric is plotted, and the factor that converts to it. */
const PLAIN = { unit: '', factor: 1 }
const units = { time: { unit: ' (s)', factor: 1e-3 }, accuracy: { unit: ' (%)', factor: 100 }, loss: PLAIN, score: PLAIN }

/** Plots the experiment's metric in the tuning runs against the first learning rate that is varied, with the best other values. */
export function learningRates(experiment: Experiment, tuning: Runs): Figure | undefined {
  const { metric } = experiment
  const { unit, factor } = units[metric]
  const [rate] = experiment.strategies.flatMap(variant => dimensionsOf(experiment, variant)).filter(({ name }) => isRate(name))
  const values = experiment.strategies.flatMap(({ label }) =>
    [...Map.groupBy(trialsOf(experiment, tuning, label), trial => choiceOf(experiment, trial)[rate?.name ?? ''])].flatMap(
      ([lr, [{ score }]], rank) =>
        score === undefined || typeof lr !== 'number' ? [] : [{ strategy: label, lr, score: score * factor, chosen: rank === 0 }]
    )
  )
  if (values.length === 0) return undefined
  const name = metricName(experiment, metric).replace('test ', 'validation ')
  const rates = [...new Set(values.map(v => v.lr))].sort((a, b) => a - b)
  const axis = { values: rates, format: '.3~g', labelOverlap: 'greedy', labelSeparation: 6 }
  const dots = (size: number) => ({ type: 'circle', size, opacity: 1 })
  return {
    name: 'learning-rate',
    title: 'Tuning runs by learning rate',
    caption: `The mean ${name} at each learning rate. A large dot marks the selected rate. A rate is missing if one of its runs diverged${metric === 'time' ? ' or did not end at the target' : ''}.`,
    spec: base({
      data: { values },
      width: 460,
      height: 260,
      encoding: {
        x: { field: 'lr', type: 'quantitative', title: 'learning rate', scale: { type: 'log', nice: false, padding: 12 }, axis },
        y: { field: 'score', type: 'quantitative', title: name + unit, scale: { zero: false } },
        color: colour(experiment)
      },
      layer: [
        { mark: { type: 'line', strokeWidth: 2 }, encoding: { strokeDash: dash(experiment) } },
        { mark: dots(20) },
        { transform: [{ filter: 'datum.chosen' }], mark: dots(110) }
      ]
    })
  }
}
