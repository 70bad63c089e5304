// Resolves `strategy: 'auto'` before a job is submitted, so that its record and its run folder name a concrete strategy.
//
// For a model that is not a script, `--strategy auto` predicts these candidates from the slowest link and the slowest trainer: `allreduce`,
// the same with `fp16` and then `int8`, and `local-sgd`, which needs no tuning, with `h` = 2, 4, … 512, without and with `fp16`. `h` leaves
// 20 rounds if it can. The first candidate that computes for 80 % of the time wins, or else the first within 5 % of the fastest. Local
// steps learn less, so they must be 1.6 times as fast as the best `allreduce`. If all trainers run on one node, `allreduce` wins without a
// measurement. Nodes with RDMA that are less than 1 ms apart count with their ports' rate.

import { InvalidParametersError } from '../common/index.ts'
import { devicesFor } from '../experiments/mesh-devices.ts'
import type { Candidate } from '../experiments/simulate/measured.ts'
import type { JobSpec, NodeService } from '../node/service-types.ts'
import { isPlugin } from '../training/spec/index.ts'
import { type MeasureOptions, networkOf, sampleLinks, timeSteps } from './measure-mesh.ts'
import { timeScript } from './time-script.ts'

/** What `strategy: 'auto'` has chosen. */
export interface StrategyChoice {
  strategy: string
  /** The strategy's options, including those that were given. */
  options: Record<string, string | number | boolean>
  /** For a script: whether its steps are now balanced, and the further machines that it leaves out. */
  balance?: true
  exclude?: string[]
  /** The measurements and predictions behind the choice, as sentences. */
  reasons: string[]
}

export function withChoice(spec: JobSpec, choice?: Omit<StrategyChoice, 'reasons'>): JobSpec {
  if (choice === undefined) return spec
  const { strategy, options, balance, exclude } = choice
  return {
    ...spec,
    strategy,
    ...(Object.keys(options).length > 0 && { strategyOptions: options }),
    ...(balance && { balance }),
    ...(exclude && { exclude: [...(spec.exclude ?? []), ...exclude] })
  }
}

/**
 * Measures the mesh's links and devices, and chooses a job's strategy, codec and synchronization interval with the simulator.
 *
 * @throws InvalidParametersError if no candidate accepts the job's settings, or if no link can be measured
 */
export async function chooseStrategy(service: NodeService, spec: JobSpec, options: MeasureOptions): Promise<StrategyChoice> {
  if ((spec.shard ?? spec.pipeline) !== undefined) {
    throw new InvalidParametersError('--strategy auto cannot measure a split model; name a strategy, such as allreduce or diloco')
  }
  const { signal } = options
  const { choose } = await import('../experiments/simulate/measured.ts')
  const [plainest] = await candidatesFor(spec)
  const choice = ({ strategy, options }: Candidate, reasons: string[]) => ({ strategy, options, reasons })
  const onOneNode = choice(plainest, ['all trainers run on one node, so no gradients cross the network'])
  const { members } = await service.status({ signal })
  const nodes = [...devicesFor(members, spec.where).keys()]
  if (nodes.length === 0 && spec.wait) {
    throw new InvalidParametersError(
      '--strategy auto measures the devices, but the mesh has none for this job yet; add them, or name a strategy'
    )
  }
  if (nodes.length <= 1 || spec.trainers === 1) return onOneNode
  if (spec.scriptArgs !== undefined) return await chooseForScript(service, withChoice(spec, plainest), options)
  // The links come first, because the files of the timing job would compete with the test.
  const report = await sampleLinks(service, nodes, options)
  const timing = await timeSteps(service, spec, options)
  if (timing.trainers.size <= 1) return onOneNode
  const network = networkOf(report, members, timing.trainers)
  if (network === undefined) {
    throw new InvalidParametersError(
      '--strategy auto could not measure any link between the trainers; run mesh doctor --mesh, or name a strategy'
    )
  }
  const { chosen, reasons } = await choose(network, timing, await candidatesFor(spec, timing.steps), signal)
  return choice(chosen, [network.summary, timing.summary, ...reasons])
}

/** @param spec - the job with the first strategy that accepts its settings */
async function chooseForScript(service: NodeService, spec: JobSpec, measuring: MeasureOptions): Promise<StrategyChoice> {
  const { strategy, strategyOptions: given = {} } = spec
  if (strategy !== 'allreduce') return { strategy, options: given, reasons: ['the given options leave no other choice'] }
  const { settings, reasons } = await timeScript(service, spec, measuring)
  const { interval, codec, ...group } = settings
  const options = { ...given, ...(codec !== undefined && { codec }), ...(interval !== undefined && { h: interval }) }
  return { strategy: interval === undefined ? strategy : 'local-sgd', options, ...group, reasons }
}

/**
 * Returns the candidates that accept the job's other settings.
 *
 * @throws the refusal of the first candidate if there is none
 */
export async function candidatesFor(spec: JobSpec, steps?: number): Promise<[Candidate, ...Candidate[]]> {
  if (isPlugin(spec.strategyOptions?.['codec'])) {
    throw new InvalidParametersError('--strategy auto works only with the built-in codecs; name a strategy, such as allreduce')
  }
  const { candidates } = await import('../experiments/simulate/measured.ts')
  const { checkStrategy, strategyNamed } = await import('../training/index.ts')
  const refusals: Error[] = []
  const [first, ...others] = candidates(spec.strategyOptions ?? {}, steps).filter(candidate => {
    try {
      strategyNamed(candidate.strategy).create(candidate.options)
      checkStrategy(withChoice(spec, candidate))
      return true
    } catch (error) {
      if (!(error instanceof InvalidParametersError)) throw error
      refusals.push(error)
      return false
    }
  })
  if (first === undefined) throw new InvalidParametersError(`--strategy auto chooses allreduce or local-sgd, but ${refusals[0]?.message}`)
  return [first, ...others]
}
