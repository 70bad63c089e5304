import { count } from '../../common/text/index.ts'
import type { GpuNodes } from './gpu-nodes.ts'
import type { PlanInit } from './plan.ts'
import { type PlannedSplit, splitAssumption } from './split.ts'

/** Returns the assumptions behind a plan, one per list item. */
export function planAssumptions(init: Omit<PlanInit, 'signal'>, delayName: string, gpus?: GpuNodes, split?: PlannedSplit): string[] {
  const { model, networks, delay, churn, checkpointEvery, arithmetic } = init
  const placement = split
    ? splitAssumption(model, split)
    : 'Every trainer runs on its own node, so a hierarchical allreduce is a ring allreduce.'
  const computed = split ? 'on each replica, which one device would compute' : 'on each trainer'
  return [
    `${model.name}: ${model.parameters.toLocaleString('en')} float32 parameters, ${model.batch} samples per step ${computed} in ${Number(model.stepMs.toPrecision(6))} ms (${model.source}).`,
    ...networks.map(
      ({ name, latency: [least, greatest], gbps, framing, links }) =>
        `Network ${name}: one-way latency ${least === greatest ? least : `${least} to ${greatest}`} ms, ${gbps} Gbit/s per ${(gpus ?? split) === undefined ? 'trainer' : 'node'} in each direction, ${framing ? 'including encryption, TCP and Ethernet overhead' : 'without protocol overhead'}. No switch is oversubscribed.${links === undefined ? '' : ` Links with their own settings: ${count(links.length)}.`}`
    ),
    ...(churn === undefined
      ? []
      : [
          `Churn: ${'events' in churn ? `${count(churn.events.length)} failures, departures and joins from a trace` : `a trainer fails after ${churn.mtbf} ms and is replaced ${churn.repair} ms later, on average`}. A joining trainer takes no time to start. Channels to a failed trainer break immediately, so asynchronous trainers continue without delay; a synchronous group recovers after 1.5 s. If all trainers fail, their replacements restart from the last checkpoint, which is saved every ${count(checkpointEvery)} steps.`
        ]),
    `Delay model: ${delayName}${delay.model === 'constant' ? ' (all trainers are equally fast)' : ''}. Arrays are summed at ${arithmetic} GB/s, and applying updates takes no time.`,
    gpus === undefined
      ? placement
      : `A node has up to ${count(gpus.gpusPerNode)} GPUs, which send to each other at ${gpus.gpuLink} GB/s and copy to and from the host at ${gpus.hostLink} GB/s. ${gpus.trustedNetwork ? 'NCCL connects all GPUs in one ring, at the full speed of its slowest link. All times are computed.' : 'These times are computed, and only the exchange between nodes is simulated.'}`,
    gpus === undefined
      ? 'Communication does not overlap with the backward pass. Reading data and evaluating take no time.'
      : 'The sum within a node overlaps with the backward pass, which takes two thirds of a step, as in the PyTorch engine. So does the exchange between nodes, unless they have one GPU each and no trusted network. For the default engine, simulate allreduce:stages=1. Reading data and evaluating take no time.',
    'The results show throughput, not convergence: they do not predict how many samples a strategy needs.',
    'Rows marked "formula" use the allreduce cost model (halving-doubling, or a ring if the number of trainers is not a power of two) with mean latencies, calibrated against a simulation of 8 trainers. For an all-gather, they are extrapolated linearly from simulations of 8 and 16 trainers. All other rows simulate every message.'
  ]
}
