import { isPlugin } from '../../../training/names/plugins.ts'
import { strategies, TRAINING_LOSS } from '../../simulator/index.ts'
import type { Experiment } from '../types.ts'

/**
 * Returns the labels of the variants whose curves describe one trainer's replica, which differs from the others. A script validates its
 * own weights, also between the rounds of local steps. A model is evaluated on one trainer only in a real asynchronous run.
 */
export function oneReplicaLabels({ strategies: variants, trainers: all, mode, script, target }: Experiment): string[] {
  // Every trainer reports its training loss.
  if ('score' in target && target.name === TRAINING_LOSS) return []
  const differing = variants.filter(({ strategy: name, trainers = all }) => {
    // A plug-in in Python is an outer rule. One in JavaScript is not loaded for a report, and the page's assumptions cover it.
    const strategy = isPlugin(name) && name.endsWith('.py') ? { synchronous: true, rounds: true } : strategies.get(name)
    if (trainers === 1 || strategy === undefined) return false
    return script === undefined ? mode === 'real' && !strategy.synchronous : !strategy.synchronous || strategy.rounds === true
  })
  return differing.map(({ label }) => label)
}
