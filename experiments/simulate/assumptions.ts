import { count } from '../../common/text/index.ts'
import type { PlanInit } from './plan.ts'

/** What a plan takes for granted, one sentence each. */
export function planAssumptions(
  {
    model,
    networks,
    delay,
    churn,
    checkpointEvery,
    arithmetic
  }: Pick<PlanInit, 'model' | 'networks' | 'delay' | 'churn' | 'checkpointEvery' | 'arithmetic'>,
  delayName: string
): string[] {
  return [
    `${model.name}: ${model.parameters.toLocaleString('en')} float32 parameters, ${model.batch} samples a step of each trainer in ${Number(model.stepMs.toPrecision(6))} ms (${model.source}).`,
    ...networks.map(
      ({ name, latency: [least, greatest], gbps, framing, links }) =>
        `Network ${name}: one-way latency ${least === greatest ? least : `${least} to ${greatest}`} ms, ${gbps} Gbit/s in and out of each trainer, ${framing ? 'headers of encryption, TCP and Ethernet counted' : 'no framing counted'}; no switch is oversubscribed${links === undefined ? '' : `; ${count(links.length)} links are other than that`}.`
    ),
    ...(churn === undefined
      ? []
      : [
          `Churn: ${'events' in churn ? `${count(churn.events.length)} deaths, leaves and newcomers of a list` : `a trainer dies after ${churn.mtbf} ms in the mean, and a fresh one comes ${churn.repair} ms later`}; a newcomer's start takes no time. Channels to the dead break at once, which is all that asynchronous trainers wait for; a synchronous group goes on 1.5 s after a death. Where all have died, the next ones begin anew from the last checkpoint; there is one every ${count(checkpointEvery)} steps.`
        ]),
    `Computing times: ${delayName}${delay.model === 'constant' ? ', all trainers equally fast' : ''}. Adding up arrays: ${arithmetic} GB/s; applying updates takes no time.`,
    'Every trainer has a node of its own: hierarchical sums are a ring.',
    'Exchange does not overlap with the backward pass; reading data and evaluating take no time.',
    'This is throughput of training, not of learning: it says nothing of how many samples a strategy needs.',
    'Rows marked "formula" are the cost model of an allreduce (halving-doubling; a ring where trainers are no power of two) with mean latencies, moved by what it misses of a simulation of 8 trainers; or, where each trainer sends all its own to every other, the line through simulations of 8 and 16. All others simulate every message.'
  ]
}
