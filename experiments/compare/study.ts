import type { Baselines } from './baselines.ts'
import type { Experiment, RunFailure, RunResult, Runs } from './types.ts'
import type { ValidationRow } from './validation.ts'
import type { Versions } from './versions.ts'

/** Everything that a report is made from, as plain data. */
export interface Study {
  experiment: Experiment
  tuning: Runs
  /** The runs at the configured and the tuned learning rates. */
  reported: Runs
  baselines?: Baselines
  /** What the check before the first run has found. Each run has its own warnings. */
  warnings?: readonly string[]
  /** Real runs paired with their simulations. */
  validation?: { rows: ValidationRow[]; failures: RunFailure[] }
  /** The accuracy of always guessing the most frequent class. It is absent if the data has no classes. */
  chance?: number
  /** The commands that reproduce the comparison. */
  commands: readonly string[]
  /** The user's notes, for example about the machine and its other load. */
  notes: readonly string[]
  /** The assumptions behind the results, one per list item. */
  assumptions: readonly string[]
  versions: Versions
  /** A description of the machine. */
  machine: string
}

/** The part of a study that its rankings need. */
export type Results = Pick<Study, 'experiment' | 'reported' | 'baselines' | 'chance'>

/** Returns the completed runs. Those that the experiment names come first. */
export const resultsOf = ({ tuning, reported, baselines }: Study): RunResult[] =>
  [tuning, reported, baselines?.tuning, baselines?.runs].flatMap(runs => runs?.results ?? [])

/** Returns the runs that ended with an error. The failure of an added baseline is only a warning. */
export const failuresOf = ({ tuning, reported, validation }: Study): RunFailure[] => [
  ...tuning.failures,
  ...reported.failures,
  ...(validation?.failures ?? [])
]
