// The cluster and the model that a run stands for, their scaled form, and the speed that they allow.

/** The share of an Ethernet frame that is TCP's payload. */
const PAYLOAD_SHARE = 1448 / 1514
/** No gradient exists during the forward pass, which is this share of the computation. */
const FORWARD_SHARE = 1 / 3
/** The weights and the two moments of AdamW, in float32. */
const STATE_BYTES_PER_PARAMETER = 12
/** By default, a run is scaled down until it has no more than this, so that all hosts fit on two cores. */
const LARGEST = { parameters: 12e6, megabits: 100 }

export interface Conditions {
  nodes: number
  /** The size of the model, in millions of parameters. With 0, it is tiny. */
  parameters: number
  /** The rate of each link in Gbit/s. With 0, it is not limited. */
  gigabits: number
  /** The time that the fastest machine needs for a whole batch. */
  stepSeconds: number
  /** The last node is this many times slower than the others. */
  slowdown: number
  /** The model and the links are both divided by this, which leaves all times as they are. */
  scale?: number
  /** The model and the time of a step are both divided by this, which leaves the ratios of the times as they are. */
  timeScale: number
}

/** What a run really uses. */
export interface Scaled {
  parameters: number
  megabits: number | undefined
  stepSeconds: number
  /** The time that the model and its optimizer's state need to cross a link. */
  stateSeconds: number
  /** DDP's default of 25 MB, scaled with the model. */
  bucketMegabytes: number
}

export function scaled(conditions: Conditions): Scaled {
  const { gigabits, timeScale } = conditions
  const parameters = (1e6 * conditions.parameters) / timeScale
  const scale = conditions.scale ?? Math.max(1, parameters / LARGEST.parameters, (1000 * gigabits) / LARGEST.megabits)
  return {
    parameters: Math.round(parameters / scale),
    megabits: gigabits === 0 ? undefined : (1000 * gigabits) / scale,
    stepSeconds: conditions.stepSeconds / timeScale,
    stateSeconds: secondsToSend(STATE_BYTES_PER_PARAMETER * parameters, gigabits),
    bucketMegabytes: 25 / scale / timeScale
  }
}

/** Returns the highest speed over one machine that a ring allreduce allows, with perfect balance and overlap. */
export function physicalLimit({ nodes, parameters, gigabits, stepSeconds, slowdown }: Conditions, bytesPerGradient: number): number {
  const computation = stepSeconds / (nodes - 1 + 1 / slowdown)
  const exchange = secondsToSend((2 * (nodes - 1) * bytesPerGradient * 1e6 * parameters) / nodes, gigabits)
  return stepSeconds / Math.max(computation, FORWARD_SHARE * computation + exchange)
}

export function describe(conditions: Conditions): string {
  const { nodes, parameters, gigabits, stepSeconds, slowdown } = conditions
  const run = scaled(conditions)
  const machines = slowdown === 1 ? `${nodes} machines` : `${nodes} machines, one of them ${slowdown} times slower`
  const model = parameters === 0 ? 'a tiny model' : `${parameters}M parameters (run with ${(run.parameters / 1e6).toFixed(2)}M)`
  const link = run.megabits === undefined ? 'unlimited links' : `${gigabits} Gbit/s (run at ${run.megabits.toFixed(0)} Mbit/s)`
  return `${machines}; ${model}; ${link}; ${stepSeconds} s per step on one machine (run with ${run.stepSeconds.toFixed(1)} s)`
}

function secondsToSend(bytes: number, gigabits: number): number {
  return gigabits === 0 ? 0 : (8 * bytes) / (1e9 * gigabits * PAYLOAD_SHARE)
}
