import { openDataset } from '../../datasets/index.ts'
import { buildNamedModel } from '../../models/index.ts'
import { simulatedModel } from '../simulator/index.ts'
import { surroundingsOf } from './environment.ts'
import { jobOf } from './real-run.ts'
import { reportedRuns } from './runs.ts'
import type { Experiment } from './types.ts'

/**
 * Opens what all runs of an experiment read, so that a mistake is told once and before the first of them.
 *
 * @returns the digest of the data
 * @throws InvalidParametersError, MalformedError
 */
export async function checkInputs(experiment: Experiment, signal: AbortSignal): Promise<string> {
  for (const delay of experiment.delays) await surroundingsOf({ ...experiment, delay }, signal)
  const dataset = await openDataset(experiment.data, { signal })
  if (experiment.mode === 'simulated') simulatedModel(experiment.model, dataset)
  else {
    buildNamedModel(experiment.model, { shape: dataset.shape, classes: dataset.classes })
    // what a job may refuse is the same for all
    await jobOf(reportedRuns(experiment, new Map())[0]!, signal)
  }
  return dataset.fingerprint.digest
}
