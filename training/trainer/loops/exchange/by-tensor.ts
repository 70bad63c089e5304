import type { NativeBackend } from '../../../collectives/native/allreduce.ts'
import { TensorExchange } from '../../../collectives/tensors/exchange.ts'
import { Links } from '../../../collectives/tensors/links.ts'
import { sumPartsByTensor } from '../../../collectives/tensors/parts.ts'
import type { PartSum } from '../../../collectives/two-level.ts'
import type { Part } from '../../../collectives/two-level-core.ts'
import { codecBetweenGroups } from '../../../job/device-sums.ts'
import type { ExchangeInit } from './exchange.ts'

/** Whether any of a script's gradients will travel in 16 bits. It is undefined unless the ranks sum single tensors. */
export function has16Bits({ run: { engine, job }, plan }: ExchangeInit): boolean | undefined {
  if (!plan.group.encodes) return undefined
  const codec = job.spec.strategyOptions['codec']
  return codec === undefined ? (engine.gradients.forms ?? []).some(({ type }) => type !== 'float32') : codec === 'bf16' || codec === 'fp16'
}

/** @param native - it must have been negotiated */
export function createTensorExchange(init: ExchangeInit, native: NativeBackend): TensorExchange {
  const { run, generation } = init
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
export function createPartSum(init: ExchangeInit, native: NativeBackend, parts: readonly Part[]): PartSum {
  return sumPartsByTensor({
    ...commonFields(init),
    parts,
    codec: codecBetweenGroups(init.run.job.spec),
    forms: init.run.engine.gradients.forms!,
    linksOf: ({ ranks, start }) => linksAmong(ranks, `@${start}`, init),
    nativeSumOf: ({ algorithm, ranks }) => native.sumOfPieces(algorithm, ranks)
  })
}

function commonFields({ run, reporter, observer }: ExchangeInit) {
  return {
    array: run.arenas.gradients,
    tensors: run.engine.layout.parameters,
    onStart: () => observer.exchangeStarted?.(),
    onError: (error: Error) => reporter.failed(error)
  }
}

function linksAmong(ranks: readonly number[], name: string, { generation, peers, observer }: ExchangeInit): Links {
  const { record, rank, signal } = generation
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
