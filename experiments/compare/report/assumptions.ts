import { percent } from '../../../common/text/index.ts'
import type { Churn, Condition, Experiment } from '../types.ts'

export const LOGGED_VALUES =
  "Where the replicas differ, a logged value describes the main trainer's. A validation at the end of a round of synchronous local steps follows that round's merge. Code after the loop over epochs sees the final model, and with an asynchronous strategy so does the last epoch's validation."

/** Returns what the results of an experiment take for granted, one sentence or two per item. */
export function assumptionsOf(experiment: Experiment): string[] {
  const { mode, script, computeMs, delays, conditions = {}, network, links, churn, arithmetic, batch } = experiment
  const logged = script === undefined ? [] : [LOGGED_VALUES]
  if (mode === 'real') {
    return [
      'All trainers share one machine and compete for its cores, caches and memory.',
      'A straggler is a trainer process that is paused for part of every 100 ms.',
      'Synchronous trainers pause during evaluation, and that time is included. Asynchronous trainers continue, and every evaluation but the last uses the model of one trainer instead of the average.',
      'Trainers on one machine run allreduce in shared memory, and that traffic is not counted as bytes sent.',
      ...logged
    ]
  }
  return [
    `A step of ${batch} samples takes ${computeMs} ms on every trainer, multiplied by the delay model's factor. The gradients are real.`,
    ...(delays.some(delay => delay.startsWith('trace:'))
      ? ['With a delay trace, a step takes the traced time, scaled in proportion to its number of samples.']
      : []),
    `The network is ${network}${links === undefined ? '' : `, except for the links in ${links}`}. Each trainer's network card sends one transfer and receives one transfer at a time, in arrival order. A message takes the latency plus its size divided by the bandwidth.`,
    ...(experiment.decay === undefined
      ? []
      : [`The learning rate falls to zero along a cosine in the last ${percent(experiment.decay, 0)} of a run's samples.`]),
    ...(churn === undefined ? [] : [churnText(churn)]),
    ...Object.entries(conditions).flatMap(([name, condition]) => (delays.includes(name) ? conditionText(name, condition) : [])),
    arithmetic === undefined
      ? 'Summing arrays and applying updates take no virtual time.'
      : `Arrays are summed at ${arithmetic} GB/s. Applying updates takes no virtual time.`,
    'Asynchronous trainers take their samples from one shared queue, as if the sample ledger were synchronized instantly.',
    'Trainers with equal step times stay in lockstep, which real ones do not. That makes the staleness of gossip too low.',
    placementText(experiment),
    'Evaluations take no virtual time.',
    ...logged
  ]
}

function placementText({ workerSize, script }: Experiment): string {
  if (workerSize !== undefined)
    return `The ${workerSize} trainers of a node are one worker, and their sum takes no time. Delays, network cards and failures are those of whole nodes.`
  const placement = 'Every trainer runs on its own node, so a hierarchical allreduce is a ring allreduce.'
  if (script === undefined) return placement
  return `${placement} Where a real job's sum overlaps the backward pass, that pass takes two thirds of a step. Gradients are dense float32.`
}

function conditionText(name: string, { delay = 'constant', network, links, churn }: Condition): string {
  const more = [network && `, the network is ${network}`, links && `, the links in ${links} differ`].filter(Boolean).join('')
  return `Under '${name}', the delay model is ${delay}${more}.${churn === undefined ? '' : ` ${churnText(churn)}`}`
}

function churnText(churn: Churn): string {
  const when =
    'trace' in churn
      ? `fail, leave and join as listed in ${churn.trace}`
      : `fail after ${churn.mtbf} ms and are replaced ${churn.repair} ms later, on average`
  return `Trainers ${when}. A joining trainer takes no time to start.`
}
