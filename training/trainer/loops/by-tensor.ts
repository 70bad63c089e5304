import type { NativeBackend, NativeObserver } from '../../collectives/native/allreduce.ts'
import { TensorExchange } from '../../collectives/tensors/exchange.ts'
import { Links } from '../../collectives/tensors/links.ts'
import { sumPartsByTensor } from '../../collectives/tensors/parts.ts'
import type { PartSum } from '../../collectives/two-level.ts'
import type { Part } from '../../collectives/two-level-core.ts'
import { codecBetweenGroups } from '../../job/checks.ts'
import type { Wire } from '../../job/wire.ts'
import { allowsSumsByTensor } from '../../strategies/sync/allreduce.ts'
import type { Announcements } from '../network/ask-peers.ts'
import type { TrainingRun } from '../run/run.ts'
import type { SessionInit } from '../session/session.ts'
import type { Generation } from './generations-core.ts'

/** A trainer announces this version of the exchange in the place of its buckets. Those of release 0.7.0 ask for it. */
const ANNOUNCEMENT = 'tensors/1'

function maySumByTensor(job: TrainingRun['job'], wire: Wire): boolean {
  const { strategy, strategyOptions, deterministic } = job.spec
  if (strategy !== 'allreduce' || !allowsSumsByTensor(strategyOptions)) return false
  if (strategyOptions['algorithm'] !== 'hierarchical') return true
  // Release 0.5.0 sums the whole array and has no codec here. A deterministic job keeps that order of additions.
  return wire.sumsTensorsByNode && !(deterministic && (strategyOptions['codec'] ?? 'none') === 'none')
}

/** Whether a generation can sum its gradients tensor by tensor. All its ranks get the same answer. */
export function agreeOnTensors(
  { engine, job, part }: TrainingRun,
  wire: Wire,
  answers: Announcements | undefined,
  others: readonly string[]
): boolean {
  if (answers === undefined || engine.script?.redeliver === undefined || part !== undefined) return false
  if (!maySumByTensor(job, wire)) return false
  answers.announce(ANNOUNCEMENT)
  return others.length > 0
}

/** Whether any of a script's gradients will travel in 16 bits. It is undefined if the job's other trainers would not tell. */
export function has16Bits({ engine, job, part }: TrainingRun, wire: Wire): boolean | undefined {
  if (job.spec.scriptArgs === undefined || !wire.sumsTensorsByNode || part !== undefined || !maySumByTensor(job, wire)) return undefined
  const codec = job.spec.strategyOptions['codec']
  return codec === undefined ? (engine.gradients.forms ?? []).some(({ type }) => type !== 'float32') : codec === 'bf16' || codec === 'fp16'
}

/** What connects a generation's sums to the trainer. */
export interface SumsInit extends Pick<SessionInit, 'run' | 'peers' | 'reporter' | 'clock'> {
  generation: Generation
  /** It must have been negotiated. */
  native: NativeBackend
  observer: NativeObserver
}

export function createTensorExchange(init: SumsInit): TensorExchange {
  const { run, generation, native } = init
  const exchange: TensorExchange = new TensorExchange({
    ...commonFields(init),
    links: linksAmong([...generation.record.members.keys()], '', init),
    clock: init.clock,
    sharesMemory: native.allShareMemory,
    codec: run.job.spec.strategyOptions['codec'] as string | undefined,
    nativeSum: algorithm => native.sumOfPieces(algorithm),
    nodeSums: native.nodeSums(),
    redeliver: () => run.redeliver(exchange)
  })
  return exchange
}

/** Returns the sum between the device groups of a two-level exchange. */
export function createPartSum(init: SumsInit, parts: readonly Part[]): PartSum {
  return sumPartsByTensor({
    ...commonFields(init),
    parts,
    codec: codecBetweenGroups(init.run.job.spec),
    forms: init.run.engine.gradients.forms!,
    linksOf: ({ ranks, start }) => linksAmong(ranks, `@${start}`, init),
    nativeSumOf: ({ algorithm, ranks }) => init.native.sumOfPieces(algorithm, ranks)
  })
}

function commonFields({ run, reporter, observer }: SumsInit) {
  return {
    array: run.arenas.gradients,
    tensors: run.engine.layout.parameters,
    onStart: () => observer.exchangeStarted?.(),
    onError: (error: Error) => reporter.failed(error)
  }
}

function linksAmong(ranks: readonly number[], name: string, { generation: { record, rank, signal }, peers, observer }: SumsInit): Links {
  return new Links({
    generation: record.generation,
    name,
    trainers: ranks.map(member => record.members[member]!.trainer),
    rank: ranks.indexOf(rank),
    signal,
    channel: trainer => peers.channel(trainer),
    fault: (trainer, error) => observer.fault(trainer, error)
  })
}
