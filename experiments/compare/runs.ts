import { createHash } from 'node:crypto'
import { withArgument } from '../script-arguments.ts'
import { parseDelay } from '../simulator/index.ts'
import { subjectOf } from './subject.ts'
import type { Choice, Experiment, RunSpec, TunedRate, Variant } from './types.ts'

/** The start of a varied setting's name if it is an option of the strategy. */
export const STRATEGY_OPTION = 'strategy-option.'

/** Returns the environment that an entry of the experiment's `delays` stands for. */
export function environmentOf(experiment: Experiment, name: string): Pick<RunSpec, 'delay' | 'condition' | 'network' | 'links' | 'churn'> {
  const { conditions = {}, network, links, churn } = experiment
  const own = Object.hasOwn(conditions, name) ? { delay: 'constant', ...conditions[name], condition: name } : { delay: name }
  return { network, links, churn, ...own }
}

/**
 * Returns the runs that appear in the report: variants × delay models × seeds. Runs with the same seed share their initial weights and
 * sample order.
 *
 * @param tuned - the tuned learning rate by label. A tuned variant also runs with its configured rate; if the two rates are equal, both
 *   runs have the same id and execute once. A script runs only with its tuned settings, because its runs take long.
 */
export function reportedRuns(experiment: Experiment, tuned: ReadonlyMap<string, TunedRate>): RunSpec[] {
  const runs: RunSpec[] = []
  for (const delay of experiment.delays) {
    for (const seed of experiment.seeds) {
      for (const variant of experiment.strategies) {
        const given = variant.lr ?? experiment.lr
        const { lr, choice } = tuned.get(variant.label) ?? {}
        if (lr === undefined || subjectOf(experiment).takesRate)
          runs.push(runOf(experiment, variant, { purpose: 'run', rate: 'given', delay, seed, lr: given }))
        if (lr !== undefined) runs.push(runOf(experiment, variant, { purpose: 'run', rate: 'tuned', delay, seed, lr, choice }))
      }
    }
  }
  return runs
}

/** Returns the specification of one run. Its id contains a hash of every setting that affects the result. */
export function runOf(
  experiment: Experiment,
  variant: Variant,
  { purpose, rate, delay: name, seed, lr, choice }: Pick<RunSpec, 'purpose' | 'rate' | 'delay' | 'seed' | 'lr' | 'choice'>
): RunSpec {
  const { mode, script, project, model, data, arithmetic, target, evaluations, testSamples } = experiment
  const { delay, condition, network, links, churn } = environmentOf(experiment, name)
  const { label, strategy, batch = experiment.batch, samples = experiment.samples } = variant
  const { options, args } = withChoice(variant.options, [...(experiment.args ?? []), ...(variant.args ?? [])], choice)
  const computeMs = Number(((experiment.computeMs * batch) / experiment.batch).toPrecision(6))
  const parts = {
    mode,
    strategy,
    options,
    ...(script === undefined ? {} : { args, project }),
    model: script ?? model,
    data,
    trainers: variant.trainers ?? experiment.trainers,
    ...(variant.balance && { balance: true }),
    ...(experiment.workerSize !== undefined && { workerSize: experiment.workerSize }),
    batch,
    samples,
    delay,
    seed,
    lr,
    optimizer: variant.optimizer ?? experiment.optimizer,
    ...(experiment.decay !== undefined && { decay: experiment.decay }),
    ...(experiment.resetOptimizerEvery !== undefined && { resetOptimizerEvery: experiment.resetOptimizerEvery }),
    network,
    ...(links === undefined ? {} : { links }),
    computeMs,
    ...(parseDelay(delay).model === 'trace' ? { tracedBatch: experiment.batch } : {}),
    ...(arithmetic === undefined ? {} : { arithmetic }),
    ...(churn === undefined ? {} : { churn }),
    target,
    evaluations,
    ...(testSamples === undefined ? {} : { testSamples })
  }
  // A script's target is applied to its results afterwards, and its real runs do not depend on a measured step time.
  const hashed = script === undefined ? parts : { ...parts, target: undefined, ...(mode === 'real' && { computeMs: undefined }) }
  const digest = createHash('sha256').update(JSON.stringify(hashed)).digest('hex').slice(0, 10)
  const words = [label, name, ...(script === undefined ? [`lr${lr}`] : []), `seed${seed}`, digest]
  const id = words.map(part => part.replace(/[^\w.-]+/g, '-').slice(0, 40)).join('_')
  return { id, purpose, rate, label, ...parts, ...(choice && { choice }), ...(condition !== undefined && { condition }) }
}

/** Returns the part of a run's id that is equal for runs with the same settings, whatever their labels. */
export const digestOf = ({ id }: RunSpec): string => id.slice(id.lastIndexOf('_') + 1)

/** Returns the entry of the experiment's `delays` under which a run is reported. */
export const conditionOf = (spec: RunSpec): string => spec.baselineFor ?? spec.condition ?? spec.delay

function withChoice(given: Variant['options'], givenArgs: string[], choice: Choice = {}): { options: Variant['options']; args: string[] } {
  const options = { ...given }
  let args = givenArgs
  for (const [name, value] of Object.entries(choice)) {
    if (name.startsWith(STRATEGY_OPTION)) options[name.slice(STRATEGY_OPTION.length)] = value
    else args = withArgument(args, name, String(value))
  }
  return { options, args }
}

/** Formats tuned values as `lr=0.01 h=8`. */
export function choiceText(choice: Choice = {}): string {
  return Object.entries(choice)
    .map(([name, value]) => `${name.replace(STRATEGY_OPTION, '')}=${value}`)
    .join(' ')
}
