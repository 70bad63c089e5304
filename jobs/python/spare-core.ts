/** Decides when a node starts and ends its spares, and whether one fits a job. */
import type { PythonCommand } from './supervisor.ts'

/** A spare ends after this long without a job. */
export const SPARE_LIFETIME_MS = 15 * 60_000
/** A spare starts this long after a job even on a busy machine, where it would slow down the delivery of that job's results. */
export const DELAY_AFTER_JOB_MS = 6000
/** Until then, a spare starts only if at least this share of a core is idle. */
const MIN_IDLE_CORES = 0.8
/** Spares leave this much memory free, and this share of a larger machine's, because a job allocates faster than a node can react. */
const MIN_FREE_BYTES = 2 ** 30
const MIN_FREE_SHARE = 0.15
/** What a spare may take, with a CUDA build of PyTorch. */
const SPARE_BYTES = 2 ** 30

/** What a spare and the job that takes it have in common. */
export interface SpareKey {
  command: PythonCommand
  /** The fields of the request `open` that take effect before the script's imports. */
  settings: Record<string, string | number | boolean | object | undefined>
}

export interface SpareRecipe extends SpareKey {
  /** The script's leading import statements. */
  imports: string[]
  cores: number[]
}

/** A device for which a job has asked for a spare. */
export interface SpareWish {
  /** When that job's worker ended. */
  idleSince: number | undefined
  /** When the spare was started, if there is one. */
  startedAt: number | undefined
  /** Whether a spare has already ended, or could not be started, since the job began or ended. */
  hasTried: boolean
}

export interface MachineLoad {
  now: number
  freeBytes: number
  totalBytes: number
  idleCores: number
}

/** Whether there is nothing to do for a device, however much memory is free. */
export function awaitsIdleCore({ idleSince, startedAt }: SpareWish, idleCores: number): boolean {
  return idleSince === undefined && startedAt === undefined && idleCores < MIN_IDLE_CORES
}

/** Returns what to do for each device, in order. `forget` also ends the spare. */
export function planSpares(wishes: readonly SpareWish[], load: MachineLoad): ('start' | 'end' | 'forget' | undefined)[] {
  const { now, freeBytes } = load
  const isShort = freeBytes < reserveOf(load)
  // A spare that has just been started has not taken its memory yet.
  const young = wishes.filter(({ startedAt }) => startedAt !== undefined && now - startedAt < 10_000).length
  let room = freeBytes - reserveOf(load) - young * SPARE_BYTES
  let idleCores = load.idleCores
  return wishes.map(({ idleSince, startedAt, hasTried }) => {
    const isOver = idleSince !== undefined && now - idleSince >= SPARE_LIFETIME_MS
    if (isOver || (idleSince !== undefined && hasTried)) return 'forget'
    if (startedAt !== undefined) return isShort || (idleSince === undefined && now - startedAt >= SPARE_LIFETIME_MS) ? 'end' : undefined
    const isDue = idleCores >= MIN_IDLE_CORES || now - (idleSince ?? now) >= DELAY_AFTER_JOB_MS
    if (hasTried || !isDue || room < SPARE_BYTES) return undefined
    room -= SPARE_BYTES
    idleCores--
    return 'start'
  })
}

/** Returns why a spare cannot serve a job. It names no value, because a variable may be a secret. */
export function differenceOf(spare: SpareKey, job: SpareKey): string | undefined {
  const { env: spareEnv, ...spareCommand } = spare.command
  const { env: jobEnv, ...jobCommand } = job.command
  const [field] = differingKeys({ ...spareCommand, ...spare.settings }, { ...jobCommand, ...job.settings })
  if (field !== undefined) return `the previous job had another ${NAMES[field] ?? `value of --${field}`}`
  const [variable] = differingKeys(spareEnv, jobEnv)
  return variable === undefined ? undefined : `the previous job had another value of the variable ${variable}`
}

const NAMES: Record<string, string> = {
  python: 'interpreter',
  args: 'program',
  source: 'project or private folder',
  journal: 'project or private folder',
  file: 'script',
  device: 'kind of device',
  split: 'split of its model'
}

function differingKeys(a: Record<string, unknown>, b: Record<string, unknown>): string[] {
  return Object.keys({ ...a, ...b }).filter(key => JSON.stringify(a[key]) !== JSON.stringify(b[key]))
}

function reserveOf({ totalBytes }: MachineLoad): number {
  return Math.max(MIN_FREE_BYTES, MIN_FREE_SHARE * totalBytes)
}
