import { readdir, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { InvalidParametersError } from '../../../common/index.ts'
import type { SavedRun } from '../checkpoint/saved-run.ts'
import { rangeSizeOf, samplesAStep, samplesOf, trainersOf } from '../job/records.ts'
import { decodeLedger } from '../ledger/index.ts'
import { rateAt } from '../optimizers/index.ts'
import { readinessOf } from '../queue/after-core.ts'
import { serves } from '../queue/plan-core.ts'
import type { QueueSlot } from '../queue/types.ts'
import type { JobSpec } from '../service-types.ts'
import { checkBackups, strategyNamed } from '../strategies/index.ts'
import type { LocalJob } from './local-job.ts'

/**
 * Refuses a job for which this mesh has no devices, whoever holds them.
 *
 * @throws InvalidParametersError that says what there is
 */
export function checkPlaces(spec: JobSpec, slots: readonly QueueSlot[], nodes: number): void {
  const { min } = trainersOf(spec)
  const where = Object.entries(spec.where ?? {})
  const fit = slots.filter(slot => serves(slot, { where: spec.where ?? {}, account: { unfit: [] } }))
  if (fit.length >= min) return
  if (fit.length === 0 && where.length > 0) {
    const asked = where.map(([key, value]) => `${key}=${value}`)
    const there = [...new Set(slots.flatMap(s => Object.entries(s.labels).map(([key, value]) => `${key}=${value}`)))].sort()
    const all =
      there.length === 0 ? 'no node has a label (mesh join --label KEY=VALUE)' : `labels there are: ${there.slice(0, 20).join(', ')}`
    throw new InvalidParametersError(
      `--where ${asked.join(',')}: no device is on a node with ${asked.join(' and ')}; ${all}; or give --wait`
    )
  }
  const of = where.length === 0 ? '' : ` with ${where.map(([key, value]) => `${key}=${value}`).join(', ')}`
  throw new InvalidParametersError(
    `${min} trainers need as many devices${of}: this mesh of ${nodes} node${nodes === 1 ? '' : 's'} has ${fit.length}, ${min - fit.length} too few; add nodes with mesh join, ask for fewer, or give --wait`
  )
}

/** Where a job goes on from. */
type Standing = Pick<SavedRun, 'progress' | 'ledger' | 'taken'>

const NOTHING: Standing = { progress: { step: 0, epoch: 0, position: 0 } }

/**
 * Refuses what the strategy has no use for.
 *
 * @throws InvalidParametersError
 */
export function checkStrategy(spec: JobSpec): void {
  const { strategy, strategyOptions = {}, scaleLr, globalBatch } = spec
  const backups = checkBackups(strategy, strategyOptions, trainersOf(spec).max)
  if (backups > 0 && globalBatch !== undefined) {
    throw new InvalidParametersError(
      '--backup-workers takes the batches of the first trainers of a step, and --global-batch would split them among all; give --batch'
    )
  }
  if (!scaleLr || strategyNamed(strategy).synchronous) return
  throw new InvalidParametersError(
    `--scale-lr follows the total batch of a step: with ${strategy} each trainer steps by itself, on a batch that stays as it is; leave it away (--no-scale-lr for a run that is resumed)`
  )
}

/**
 * Refuses a step of more samples than there are: of all trainers where they step together, else of one.
 *
 * @throws InvalidParametersError
 */
export function checkBatch(spec: JobSpec, trainers: number, samples: number): void {
  const together = spec.globalBatch !== undefined || strategyNamed(spec.strategy).synchronous
  const batch = spec.globalBatch ?? samplesAStep(spec)! * (together ? trainers : 1)
  if (batch <= samples) return
  throw new InvalidParametersError(
    `a batch of ${batch}${together ? ' over all trainers' : ''} is larger than the ${samples} samples of ${spec.data}`
  )
}

/**
 * The jobs to come after by their ids.
 *
 * @throws InvalidParametersError when one is not known or ambiguous, or has ended otherwise than it must
 */
export function resolveAfter(after: NonNullable<JobSpec['after']>, jobs: { job(id: string): LocalJob }): NonNullable<JobSpec['after']> {
  return after.map(({ job: name, exit }) => {
    let found: LocalJob
    try {
      found = jobs.job(name)
    } catch (error) {
      throw new InvalidParametersError(`--after ${name}: ${(error as Error).message}`)
    }
    const { job } = found.record
    const readiness = readinessOf([{ job, exit }], () => found.result?.state ?? 'running')
    if (readiness.state !== 'never') return { job, exit }
    throw new InvalidParametersError(
      `--after ${name}: job ${job} is ${found.result?.state} already; to begin however it ended: --after ${name}:any`
    )
  })
}

/** What a checkpoint says of its epochs: how many are trained, and how many are begun. */
function epochsOf({ ledger: encoded, progress: { epoch, position, returned } }: Standing) {
  const ledger = encoded === undefined ? undefined : decodeLedger('', encoded)
  const begun = ledger?.epochs.length ?? (position > 0 || returned !== undefined ? epoch + 1 : epoch)
  return { ledger, whole: ledger?.low ?? epoch, begun }
}

/**
 * Refuses a checkpoint from which the job could not train every sample exactly once: in the middle of an epoch little may change, and
 * between two epochs everything.
 *
 * @param path - what the user knows the checkpoint by
 * @param data - digest of the job's data
 * @throws InvalidParametersError that says what to give
 */
export function checkStanding(path: string, saved: SavedRun, spec: JobSpec, data: string): void {
  const { ledger, whole, begun } = epochsOf(saved)
  const { synchronous } = strategyNamed(spec.strategy)
  if (!synchronous && begun > spec.epochs)
    throw new InvalidParametersError(
      `${path}: epoch ${begun} is begun there, and --epochs is ${spec.epochs}; give --epochs ${begun} or more`
    )
  if (whole === begun) return
  const changed: string[] = []
  if ((saved.seed ?? spec.seed) !== spec.seed) changed.push('another --seed')
  if ((saved.data ?? data) !== data) changed.push('other data')
  if (synchronous !== (ledger === undefined)) changed.push(`--strategy ${spec.strategy}`)
  else if (ledger !== undefined && ledger.spec.rangeSize !== rangeSizeOf(spec)) changed.push('another batch')
  if (changed.length === 0) return
  throw new InvalidParametersError(
    `${path} stands in the middle of epoch ${whole + 1}, and with ${changed.join(' and ')} samples would be left out or trained twice; go on as before with --epochs ${begun} first, then change that`
  )
}

/** The newest checkpoint below a run's folder, or the folder itself when it is one. */
export async function latestCheckpoint(path: string): Promise<string> {
  const holds = async (folder: string) => (await stat(join(folder, 'manifest.json')).catch(() => undefined))?.isFile() === true
  if (await holds(path)) return path
  const folder = join(path, 'checkpoints')
  const names = (await readdir(folder).catch(() => [])).sort().reverse()
  for (const name of names) if (await holds(join(folder, name))) return join(folder, name)
  throw new InvalidParametersError(`${path}: no checkpoint to resume from; it holds neither manifest.json nor checkpoints/`)
}

/**
 * A job of so many steps, its epochs brought to as many as they take. An asynchronous job knows epochs only; the group of a synchronous
 * one may grow where it takes more trainers than it needs, or have had another size before it was resumed; then the steps alone end it.
 *
 * @param total - samples of a step of all trainers
 * @param from - the checkpoint that it goes on from, whose trainers may have been more or fewer
 */
export function withEpochs(spec: JobSpec, total: number, count: number, from = NOTHING): JobSpec {
  const { steps, ...rest } = spec
  if (steps === undefined) return spec
  const { synchronous } = strategyNamed(spec.strategy)
  if (synchronous && (typeof spec.trainers !== 'number' || spec.resume !== undefined)) return spec
  const { progress, ledger } = from
  const trained = samplesOf(progress, count)
  const taken = from.taken ?? (ledger === undefined ? progress.step : trained / total)
  const samples = trained + Math.round(Math.max(0, steps - taken) * total)
  const epochs = Math.min(spec.epochs, Math.max(1, epochsOf(from).begun, Math.ceil(samples / count)))
  return synchronous ? { ...spec, epochs } : { ...rest, epochs }
}

/** Says from which step on a job would train at rate 0, because its schedule is over before it; the parameters are those of {@link withEpochs}. */
export function idleSteps(spec: JobSpec, total: number, count: number, { progress } = NOTHING): string | undefined {
  const { schedule, epochs, steps = Number.POSITIVE_INFINITY } = spec
  if (!('maxSteps' in schedule) || rateAt(schedule, 1, schedule.maxSteps) > 0) return undefined
  const last = Math.min(steps, progress.step + Math.floor((epochs * count - samplesOf(progress, count)) / total))
  if (last <= schedule.maxSteps) return undefined
  return `from step ${schedule.maxSteps} on the rate is 0, and the job has about ${last} steps; to train in all of them: --max-steps ${last}`
}
