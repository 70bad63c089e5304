import { existsSync, readdirSync, readFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { checkpointOf, historyOf, keptNames, MANIFEST_FILE } from '../../jobs/records.ts'

/** Returns the path of the complete checkpoint with the highest step in a run's folder, among those that their job has not abandoned. */
export function newestCheckpoint(run: string, accepts = (_checkpoint: string) => true): string | undefined {
  const folder = join(run, 'checkpoints')
  if (!existsSync(folder)) return undefined
  const complete = readdirSync(folder).filter(name => existsSync(join(folder, name, MANIFEST_FILE)))
  const files = complete.flatMap(checkpoint => {
    const manifest = readFileSync(join(folder, checkpoint, MANIFEST_FILE), 'utf8')
    const [job, history] = [jobOf(manifest), historyOf(manifest)]
    return readdirSync(join(folder, checkpoint)).map(file => ({
      name: `checkpoints/${checkpoint}/${file}`,
      job,
      history: file === MANIFEST_FILE ? history : undefined
    }))
  })
  // Each job of a resumed run counts its generations from 1.
  const kept = [...Map.groupBy(files, ({ job }) => job).values()].flatMap(keptNames).map(name => checkpointOf(name)!)
  const newest = kept.sort(new Intl.Collator('en', { numeric: true }).compare).findLast(name => accepts(join(folder, name)))
  return newest && join(folder, newest)
}

/** Returns the newest checkpoint before this one that a synchronous job has saved between two epochs. */
export function checkpointBetweenEpochs(later: string): string | undefined {
  return newestCheckpoint(dirname(dirname(later)), checkpoint => {
    const manifest = readFileSync(join(checkpoint, MANIFEST_FILE), 'utf8')
    if (checkpoint >= later || jobOf(manifest) === undefined) return false
    const { position, returned, ledger } = JSON.parse(manifest)
    return position === 0 && returned === undefined && ledger === undefined
  })
}

/** Returns the job that a manifest or a line of metrics belongs to. */
export function jobOf(json: string): unknown {
  try {
    return JSON.parse(json).job
  } catch {
    // The text was truncated when the writing process was killed.
    return undefined
  }
}
