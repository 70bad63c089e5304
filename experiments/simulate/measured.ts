/** Predicts the speed of strategies on a mesh that was measured. It chooses a strategy, and tells whether more nodes would help. */

import { invariant, MAX_TRAINERS } from '../../common/index.ts'
import { bitRate, bytes, count, milliseconds, percent } from '../../common/text/index.ts'
import { MIN_LOCAL_GAIN } from '../../training/job/speed/remedies.ts'
import type { PlannedStrategy } from './communication-profile.ts'
import type { PlanRow } from './plan.ts'
import { type Prediction, type SimulateOptions, type SimulationSettings, simulate } from './simulate.ts'

/** The first candidate that spends at least this share of its time computing is chosen. */
const TARGET_EFFICIENCY = 0.8
/** If none does, the first one that reaches this share of the best efficiency is chosen. */
const NEARLY_BEST = 0.95
/** A job keeps at least this many averaging rounds, because replicas that hardly ever meet learn separate models. */
const MIN_ROUNDS = 20
const INTERVALS = [2, 4, 8, 16, 32, 64, 128, 256, 512]
/** The bytes of an Ethernet frame per byte of TCP payload. The simulator adds this overhead itself. */
const FRAMING = 1514 / 1448
/** More nodes help if they yield at least this share of the gain of perfect scaling. */
const WORTHWHILE_GAIN = 0.5

/** The limits of a mesh's network. A collective runs at the pace of its slowest link. */
export interface MeasuredNetwork {
  nodes: number
  /** The most trainers that share the link of one node. */
  trainersPerNode: number
  /** The lowest bandwidth of any link, in Mbit/s of payload. */
  mbps: number
  /** The longest round trip of any link. */
  roundTripMs: number
}

export interface MeasuredJob {
  parameters: number
  /** The samples per step of one trainer, and the time that they take without communication. */
  batch: number
  stepMs: number
  /** The length of the whole job. */
  steps: number
}

export type Candidate = Pick<PlannedStrategy, 'options' | 'label'> & { strategy: string }

export interface Choice {
  chosen: Candidate
  /** The predictions for the candidates that were considered, in order. */
  rows: PlanRow[]
  reasons: string[]
}

export interface ScalingAnswer {
  strategy: string
  /** Whether the next larger number of nodes yields at least half of the gain of perfect scaling. */
  helps: boolean
  nodes: number
  moreNodes: number
  /** The throughput of `moreNodes` relative to that of `nodes`. */
  speedup: number
  message: string
}

/**
 * Lists the strategies to choose from, starting with those that change the result of training least. All are synchronous, so every sample
 * counts exactly once, and none has settings that need tuning. In the study bench/studies/gpt, int8 learns as much per sample
 * as plain allreduce, and DiLoCo beats local SGD only with a tuned outer momentum. In the study `rounds`, that also holds for 100 rounds.
 *
 * @param given - the user's strategy options, which every candidate keeps
 */
export function candidates(given: Candidate['options'], steps = Number.POSITIVE_INFINITY): Candidate[] {
  const withCodecs = (strategy: string, options: Candidate['options'], codecs: string[]): Candidate[] =>
    [{}, ...('codec' in given ? [] : codecs.map(codec => ({ codec })))].map(codec => {
      const all = { ...options, ...codec, ...given }
      const settings = Object.entries(all).map(([key, value]) => `${key}=${value}`)
      return { strategy, options: all, label: settings.length === 0 ? strategy : `${strategy}:${settings.join('+')}` }
    })
  if ('h' in given) return withCodecs('local-sgd', {}, ['fp16'])
  const intervals = INTERVALS.filter((h, i) => i === 0 || h * MIN_ROUNDS <= steps)
  return [...withCodecs('allreduce', {}, ['fp16', 'int8']), ...intervals.flatMap(h => withCodecs('local-sgd', { h }, ['fp16']))]
}

/**
 * Simulates each node as one trainer with the batches of all its trainers, because they sum their gradients in shared memory first. With a
 * codec they do not, so each gets only a share of the node's link.
 */
async function predict(
  network: MeasuredNetwork,
  settings: SimulationSettings & { batch: number },
  candidate: Candidate,
  options: SimulateOptions
): Promise<Prediction> {
  const sharing = 'codec' in candidate.options ? network.trainersPerNode : 1
  const decimal = (x: number) => x.toLocaleString('en', { useGrouping: false, maximumSignificantDigits: 3 })
  const networks = [`${decimal(network.roundTripMs / 2)}ms/${decimal((network.mbps * FRAMING) / sharing / 1000)}gbps`]
  return await simulate({ ...settings, batch: settings.batch * network.trainersPerNode, networks, strategies: [candidate] }, options)
}

/** Returns the first of the candidates that the network can keep up with, unless its local steps gain too little. There must be one. */
export async function choose(
  network: MeasuredNetwork,
  job: Omit<MeasuredJob, 'steps'>,
  among: Candidate[],
  signal?: AbortSignal
): Promise<Choice> {
  const { parameters, batch, stepMs } = job
  const rows: PlanRow[] = []
  for (const candidate of among) {
    const prediction = await predict(network, { parameters, batch, stepMs, trainers: [network.nodes] }, candidate, { signal })
    rows.push(...prediction.rows)
    if (prediction.rows.some(row => row.efficiency >= TARGET_EFFICIENCY)) break
  }
  const bestOf = (some: PlanRow[]) => Math.max(0, ...some.map(row => row.efficiency))
  const exact = rows.filter((_, i) => among[i].strategy === 'allreduce')
  const worthwhile = rows.filter(row => exact.includes(row) || row.efficiency >= MIN_LOCAL_GAIN * bestOf(exact))
  const best = bestOf(worthwhile)
  const enough = best >= TARGET_EFFICIENCY ? TARGET_EFFICIENCY : NEARLY_BEST * best
  const index = rows.findIndex(row => worthwhile.includes(row) && row.efficiency >= enough)
  const [chosen, row, first] = [among[index], rows[index], rows[0]]
  invariant(chosen !== undefined && row !== undefined && first !== undefined, 'there is a candidate')
  const outlook = (of: PlanRow) =>
    `${of.strategy} would take ${milliseconds(of.stepMs)} per step, ${percent(of.efficiency, 0)} of it computing`
  const target = percent(TARGET_EFFICIENCY, 0)
  const verdict =
    best >= TARGET_EFFICIENCY
      ? `it is the closest to exact synchronous training that reaches ${target}`
      : best < bestOf(rows)
        ? 'local steps would not be fast enough to make up for the further steps that they need'
        : `nothing that suits this job reaches ${target}, and nothing is much faster`
  const reasons = [
    `the model has ${count(parameters)} trainable parameters (${bytes(4 * parameters)})`,
    ...(index > 0 ? [outlook(first)] : []),
    `${outlook(row)}; ${verdict}`,
    ...(chosen.strategy === 'local-sgd' ? ['averaging less often can need more steps for the same accuracy (see mesh compare)'] : []),
    ...(row.efficiency * network.nodes < 1 ? ['one node alone would be faster than all of them; select one with --where'] : [])
  ]
  return { chosen, rows, reasons }
}

/**
 * Predicts the throughput for several numbers of nodes that are like the measured ones. In the rows, `trainers` counts nodes.
 *
 * @param settings - `trainers` defaults to 1, the present number of nodes, and 2, 4 and 8 times that; the present number is always included
 */
export async function predictScaling(
  network: MeasuredNetwork,
  settings: SimulationSettings & { batch: number },
  strategies: Candidate[],
  options: SimulateOptions = {}
): Promise<Prediction & { answers: ScalingAnswer[] }> {
  const { nodes } = network
  const asked = settings.trainers ?? [1, 4 * nodes, 8 * nodes]
  const larger = settings.trainers?.some(n => n > nodes) ? [] : [2 * nodes]
  const trainers = [...new Set([...asked, nodes, ...larger])].filter(n => n <= MAX_TRAINERS).sort((a, b) => a - b)
  const predictions: Prediction[] = []
  let done = 0
  const onProgress = ({ row }: { row: PlanRow }) => options.onProgress?.({ row, done: ++done, total: trainers.length * strategies.length })
  for (const strategy of strategies)
    predictions.push(await predict(network, { ...settings, trainers }, strategy, { ...options, onProgress }))
  const measured =
    `Each simulated trainer is a node with ${network.trainersPerNode} trainer${network.trainersPerNode === 1 ? '' : 's'}. ` +
    `Every link, also of further nodes, has ${bitRate(network.mbps)} and a round trip of ${milliseconds(network.roundTripMs)}.`
  return {
    title: predictions[0]?.title ?? '',
    rows: predictions.flatMap(prediction => prediction.rows),
    assumptions: [measured, ...new Set(predictions.flatMap(prediction => prediction.assumptions))],
    answers: predictions.flatMap(({ rows }) => answerOf(rows, nodes) ?? [])
  }
}

function answerOf(rows: PlanRow[], nodes: number): ScalingAnswer | undefined {
  const [alone, now, more] = [rows.find(r => r.trainers === 1), rows.find(r => r.trainers === nodes), rows.find(r => r.trainers > nodes)]
  if (now === undefined || more === undefined) return undefined
  const speedup = more.samplesPerSecond / now.samplesPerSecond
  const gain = (speedup - 1) / (more.trainers / nodes - 1)
  const slowerThanOneNode = alone !== undefined && alone.samplesPerSecond > more.samplesPerSecond
  const helps = gain >= WORTHWHILE_GAIN && !slowerThanOneNode
  const verdict = helps ? 'yes' : speedup > 1.05 && !slowerThanOneNode ? 'a little' : 'no'
  const message =
    `With ${now.strategy}, ${verdict}: ${more.trainers} nodes would train ${speedup.toFixed(2)} times as fast as the present ${nodes}, ` +
    `and compute for ${percent(more.efficiency, 0)} of the time.${slowerThanOneNode ? ' One node alone would be faster.' : ''}`
  return { strategy: now.strategy, helps, nodes, moreNodes: more.trainers, speedup, message }
}
