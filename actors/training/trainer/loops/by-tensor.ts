import type { NativeBackend, NativeObserver } from '../../collectives/native/allreduce.ts'
import { TensorExchange } from '../../collectives/tensors/exchange.ts'
import { Links } from '../../collectives/tensors/links.ts'
import { allowsSumsByTensor } from '../../strategies/sync/allreduce.ts'
import type { Announcements } from '../network/ask-peers.ts'
import type { TrainingRun } from '../run/run.ts'
import type { SessionInit } from '../session/session.ts'
import type { Generation } from './generations-core.ts'

/** A trainer announces this version of the exchange in the place of its buckets. One of release 0.4.0 announces something else. */
const ANNOUNCEMENT = 'tensors/1'

/** Whether a generation can sum its gradients tensor by tensor. All its ranks get the same answer. They must be connected. */
export async function agreeOnTensors(
  { engine, job: { spec }, part }: TrainingRun,
  answers: Announcements | undefined,
  others: readonly string[],
  signal: AbortSignal
): Promise<boolean> {
  if (answers === undefined || engine.script?.redeliver === undefined || part !== undefined) return false
  if (spec.strategy !== 'allreduce' || !allowsSumsByTensor(spec.strategyOptions)) return false
  answers.announce(ANNOUNCEMENT)
  return others.length > 0 && (await answers.ask(others, signal)).every(answer => answer === ANNOUNCEMENT)
}

/** Connects a generation's exchange to the trainer's script and peers. @param native - must have been negotiated */
export function createTensorExchange(
  { run, peers, reporter }: Pick<SessionInit, 'run' | 'peers' | 'reporter'>,
  { record, rank, signal }: Generation,
  native: NativeBackend,
  observer: NativeObserver
): TensorExchange {
  const links = new Links({
    generation: record.generation,
    trainers: record.members.map(member => member.trainer),
    rank,
    signal,
    channel: trainer => peers.channel(trainer),
    fault: (trainer, error) => observer.fault(trainer, error)
  })
  const exchange: TensorExchange = new TensorExchange({
    array: run.arenas.gradients,
    tensors: run.engine.layout.parameters,
    links,
    codec: run.job.spec.strategyOptions['codec'] as string | undefined,
    nativeSum: algorithm => native.sumOfPieces(algorithm),
    redeliver: () => run.redeliver(exchange),
    onStart: () => observer.exchangeStarted?.(),
    onError: error => reporter.failed(error)
  })
  return exchange
}
