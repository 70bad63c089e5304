import { isPlugin } from '../../../training/names/plugins.ts'
import type { ExchangeStrategy } from '../../../training/strategies/index.ts'
import { strategies, TRAINING_LOSS } from '../../simulator/index.ts'
import type { Cell } from '../summary.ts'
import type { Experiment } from '../types.ts'
import { shortList } from './wording.ts'

/** An asynchronous trainer logs its last values before it knows of all samples. */
const MERGED_SHARE = 0.98

/**
 * Returns the labels of the variants whose curves describe one trainer's replica, which differs from the others. A script validates its
 * own weights, unless a round has just ended. A model is evaluated on one trainer only in a real asynchronous run.
 */
export function oneReplicaLabels(experiment: Experiment, cells: readonly Cell[]): string[] {
  const { strategies: variants, trainers: all, mode, script, target } = experiment
  // Every trainer reports its training loss.
  if ('score' in target && target.name === TRAINING_LOSS) return []
  const differing = variants.filter(({ strategy: name, trainers = all }) => {
    const strategy = traitsOf(name)
    if (trainers === 1 || strategy === undefined) return false
    return script === undefined ? mode === 'real' && !strategy.synchronous : !strategy.synchronous || strategy.rounds === true
  })
  return differing.map(({ label }) => label).filter(label => !cells.filter(cell => cell.label === label).every(isAlwaysMerged))
}

/** A plug-in in Python is an outer rule. One in JavaScript is not loaded for a report, and the page's assumptions cover it. */
function traitsOf(name: string): Pick<ExchangeStrategy, 'synchronous' | 'rounds' | 'mergesPartly'> | undefined {
  return isPlugin(name) && name.endsWith('.py') ? { synchronous: true, rounds: true } : strategies.get(name)
}

const isAlwaysMerged = ({ runs }: Cell): boolean => [...runs.values()].every(run => run.points.every(point => point.isMerged))

/** Returns the sentence for a finding that rests on one replica of some cells, or else an empty string. */
export function oneReplicaNote(experiment: Experiment, cells: readonly Cell[], metric: Experiment['metric']): string {
  const labels = oneReplicaLabels(experiment, cells)
  // The replicas are merged after the last step.
  const endsEarly = ({ runs }: Cell) =>
    experiment.script !== undefined && [...runs.values()].some(run => (run.points.at(-1)?.samples ?? 0) < MERGED_SHARE * run.samples)
  const resting = cells.filter(cell => labels.includes(cell.label) && (metric === 'time' || endsEarly(cell)))
  if (resting.length === 0) return ''
  // A real job does not record which of its values follow a merge.
  const mayBeMerged = ({ label }: Cell) => {
    const strategy = traitsOf(experiment.strategies.find(variant => variant.label === label)!.strategy)!
    return experiment.mode === 'real' && strategy.rounds === true && !strategy.mergesPartly
  }
  const [rest, is] = resting.some(mayBeMerged) ? ['may rest', 'may be'] : ['rest', 'is']
  const values = metric === 'time' ? `times ${rest} on the values` : `final value ${is} that`
  return `For ${shortList(resting.map(cell => cell.label))}, the ${values} of one trainer's replica, which may be worse than the merged model.`
}
