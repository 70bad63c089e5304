// What each update rule makes of a constant gradient, calculated from the formulas in the strategies' comments and the steps that were
// taken. One step of plain SGD is 1.
import type { ProgressRun } from '../../../experiments/conformance/progress.ts'

export type Steps = Pick<ProgressRun, 'steps' | 'staleness'>

export interface Rule {
  options?: Record<string, number>
  /** The progress, or its bounds if it depends on who has met whom. */
  progress(run: Steps): number | [number, number]
  /** The progress of the steps that may be on their way when a run ends or its trainers change. */
  slack: number
}

export const sum = (values: number[]) => values.reduce((a, b) => a + b, 0)
const byTrainer = ({ steps }: Pick<Steps, 'steps'>) => [...Map.groupBy(steps, step => step.trainer).values()].map(own => own.length)
export const fastest = (run: Steps) => Math.max(...byTrainer(run))
/** The progress of the mean of the replicas, if their exchanges conserve it. */
const mean = ({ steps }: Steps) => sum(steps.map(({ trainers }) => 1 / trainers))
/** The same with one more replica that takes no steps. */
const meanWithCentre = ({ steps }: Steps) => sum(steps.map(({ trainers }) => 1 / (trainers + 1)))

function meanDiscount({ staleness }: Steps): number {
  const all = Object.values(staleness).flat()
  return sum(all.map(missed => 1 / Math.max(1, missed))) / all.length
}

/** Local steps per round, the outer momentum and the outer learning rate. */
const [H, M, LR] = [4, 0.5, 0.7]
const OUTER = { h: H, 'outer-momentum': M, 'outer-lr': LR }
/** The progress of one round once the momentum has built up. */
const ROUND = H / (1 - M)

/** The sum of v over `count` updates v ← m·v + 1. */
const heavyBall = (count: number, m = M) => (count - (m * (1 - m ** count)) / (1 - m)) / (1 - m)
const nesterov = (steps: number) => LR * H * (steps / H + M * heavyBall(steps / H))

/** In each round, the mean of the trainers' steps weighted by those steps. */
function weightedRounds({ steps }: Steps): number {
  const rounds: Steps['steps'][] = [[]]
  for (const step of steps) {
    if (rounds.at(-1)!.filter(({ trainer }) => trainer === step.trainer).length === H) rounds.push([])
    rounds.at(-1)!.push(step)
  }
  return sum(rounds.map(steps => sum(byTrainer({ steps }).map(count => count ** 2)) / steps.length))
}

/**
 * Every trainer sends on as much weight as it receives, so all contribute as much as the slowest. That one holds between an equal part of
 * the weight and all of it.
 */
function boundByTheSlowest({ steps }: Steps): [number, number] {
  const bounds: [number, number] = [0, 0]
  const seen = new Set<string>()
  for (const { trainer, trainers } of steps) {
    if (seen.add(trainer).size < trainers) continue
    seen.clear()
    bounds[0] += 1
    bounds[1] += trainers
  }
  return bounds
}

/** Bounds for a formula that has an average in place of each step's own value. */
const about = (value: number): [number, number] => [0.95 * value, 1.05 * value]

export const rules: Record<string, Rule> = {
  allreduce: { progress: fastest, slack: 0 },
  'local-sgd': { options: { h: H }, progress: fastest, slack: 1 },
  bmuf: { options: { h: H, 'block-momentum': M }, progress: run => H * heavyBall(fastest(run) / H), slack: ROUND },
  slowmo: { options: { h: H, beta: M }, progress: run => H * heavyBall(fastest(run) / H), slack: ROUND },
  diloco: { options: OUTER, progress: run => nesterov(fastest(run)), slack: ROUND },
  // With an alpha of 0, each round loses the one step of its delay.
  'streaming-diloco': {
    options: { ...OUTER, fragments: 1, alpha: 0 },
    progress: run => nesterov(fastest(run)) * (1 - 1 / H),
    slack: ROUND
  },
  sparseloco: { options: { h: H, density: 1, bits: 32 }, progress: fastest, slack: 1 },
  demo: { progress: fastest, slack: 0 },
  // A step that ends after a merge adds to the sender's step, so trainers that are out of phase advance faster than any one of them.
  gossip: { progress: run => [0.9 * fastest(run), 1.6 * fastest(run)], slack: 0 },
  gosgd: { progress: boundByTheSlowest, slack: 3 },
  sgp: { progress: run => about(mean(run)), slack: 2 },
  osgp: { progress: run => about(mean(run)), slack: 2 },
  'ad-psgd': { progress: mean, slack: 2 },
  'd-psgd': { progress: mean, slack: 2 },
  moshpit: { progress: mean, slack: 2 },
  noloco: { options: OUTER, progress: run => LR * H * heavyBall(mean(run) / H), slack: ROUND },
  softsync: { options: { momentum: M }, progress: run => about(heavyBall(mean(run)) * meanDiscount(run)), slack: 2 },
  downpour: { progress: ({ steps }) => sum(steps.map((_, i) => 1 / Math.sqrt(i + 1))), slack: 0.5 },
  // Without an average, the deviation is the root of epsilon.
  fasgd: { options: { gamma: 0, epsilon: 0.25 }, progress: run => about(2 * run.steps.length * meanDiscount(run)), slack: 2 },
  // Each update is missed by one gradient of every other trainer, which takes back lambda times it.
  'dc-asgd': { progress: ({ steps }) => about(sum(steps.map(({ trainers }) => 1 / (1 + 0.04 * (trainers - 1))))), slack: 2 },
  ssp: { progress: mean, slack: 2 },
  easgd: { options: { t: 1, a: 0.5 }, progress: meanWithCentre, slack: 2 },
  eamsgd: { options: { t: 1, a: 0.5, momentum: M }, progress: run => meanWithCentre(run) / (1 - M), slack: 4 },
  'async-diloco': { options: OUTER, progress: run => nesterov(mean(run)), slack: ROUND },
  'decoupled-diloco': { options: { ...OUTER, fragments: 1 }, progress: run => about(nesterov(weightedRounds(run))), slack: ROUND }
}

const ROUNDING = 1e-3

/** @param times - how often steps may have been on their way */
export function boundsOf({ progress, slack }: Rule, run: Steps, times = 1): [number, number] {
  const [least, most = least] = [progress(run)].flat()
  return [least - times * slack - ROUNDING, most + times * slack + ROUNDING]
}
