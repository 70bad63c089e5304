import { openDataset } from '../../datasets/index.ts'
import { buildNamedModel } from '../../models/index.ts'
import type { JobSpec } from '../../node/service-types.ts'
import { checkBalance, checkScriptStrategy } from '../../training/simulation.ts'
import { simulatedModel } from '../simulator/index.ts'
import { loadEnvironment } from './environment.ts'
import { jobOf } from './real-run.ts'
import { environmentOf, reportedRuns } from './runs.ts'
import { scriptJobOf } from './script.ts'
import { scriptDigest } from './script-files.ts'
import type { Experiment } from './types.ts'

/**
 * Opens every input of an experiment, so that a mistake is reported once, before the first run starts.
 *
 * @returns the digest of the data, or of the script's code
 * @throws InvalidParametersError, MalformedError
 */
export async function checkInputs(experiment: Experiment, signal: AbortSignal): Promise<string> {
  for (const delay of experiment.delays) await loadEnvironment(environmentOf(experiment, delay), signal)
  for (const { balance, strategy, options } of experiment.strategies)
    checkBalance({ balance, strategy, strategyOptions: options, globalBatch: experiment.batch * experiment.trainers } as JobSpec)
  if (experiment.script !== undefined) {
    for (const spec of reportedRuns(experiment, new Map())) {
      checkScriptStrategy(scriptJobOf(spec))
      if (spec.mode === 'real') await jobOf(spec, signal)
    }
    return await scriptDigest(experiment)
  }
  const dataset = await openDataset(experiment.data, { signal })
  if (experiment.mode === 'simulated') simulatedModel(experiment.model, dataset)
  else {
    buildNamedModel(experiment.model, { shape: dataset.shape, classes: dataset.classes })
    // The checks in `jobOf` differ only by a run's number of samples and its condition.
    const runs = new Map(reportedRuns(experiment, new Map()).map(run => [`${run.samples} ${run.condition}`, run]))
    for (const spec of runs.values()) await jobOf(spec, signal)
  }
  return dataset.fingerprint.digest
}
