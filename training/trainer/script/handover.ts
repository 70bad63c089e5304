/** Names what a script's files may lack when the main trainer changes, from what the previous one has last said about them. */
import { named } from '../../../files/projects/index.ts'
import type { FilesStatus } from '../network/messages.ts'

/** A status has this many paths of each kind, and a warning names as many. */
export const MAX_NAMED = 40

export interface Takeover {
  /** The steps that the new main trainer's script has taken. */
  step: number
  /** It is absent if the job has started again from a checkpoint. */
  status: FilesStatus | undefined
  isSynchronous: boolean
  /** The files that grow with the training, each with the step after which it was saved. */
  growing: { path: string; step: number }[]
  /** The files that this script keeps open, and that cannot be given another trainer's content. */
  unfollowed: string[]
  /** The memory maps that have got the previous main trainer's content as of this step. */
  continued?: string[]
}

/** Whether the previous main trainer has saved its files after the very step at which this one takes over. */
export function isExact({ status, step, isSynchronous }: Pick<Takeover, 'status' | 'step' | 'isSynchronous'>): boolean {
  return isSynchronous && status?.savedStep === step
}

export function warningsAt(takeover: Takeover): string[] {
  const { step, status, growing, unfollowed } = takeover
  const warnings: string[] = []
  const add = (paths: readonly string[], describe: (names: string) => string): void => {
    // Users know the write-ahead log of SQLite only by its database.
    const names = new Set(paths.map(path => path.replace(/-(wal|shm)$/, '')))
    if (names.size > 0) warnings.push(describe(named([...names], MAX_NAMED)))
  }
  const repeated = growing.filter(file => file.step > step).map(({ path }) => path)
  add(repeated, names => `the job continues from step ${step}, so ${names} may have the lines of some later steps twice`)
  // A synchronous job has returned to a checkpoint instead.
  if (status !== undefined && !takeover.isSynchronous) {
    // A script that has written a file in its last known step may have done so in the next one too.
    const recent = step - status.savedStep <= 1 ? status.saved : []
    add(
      [...status.unsaved, ...recent, ...growing.map(({ path }) => path)],
      names =>
        `the main trainer has changed at step ${step}; what the previous one wrote after step ${status.savedStep} may be missing from ` +
        `${names}, and from any file that the script makes of those`
    )
  }
  add(
    [...(status?.open ?? []), ...unfollowed].filter(path => !takeover.continued?.includes(path)),
    names => `${names} was open when the main trainer changed, and lacks what the previous one wrote there`
  )
  return warnings
}

/** From now on, the script's output and its exceptions have names that the user's project lacks. */
export function describeAliases(aliases: readonly string[][]): string {
  return `the new main trainer's script says ${named(aliases.map(([own, path]) => `${own} for ${path}`))}`
}
