/** Tells the user of a script once what `--own-results` would save. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { bytes } from '../../common/text/index.ts'
import { LARGE_FILE_BYTES } from '../../files/index.ts'
import { entryAt, makeReceiptsFolder, PROJECT_FILES, totalBytes } from '../../files/projects/index.ts'
import { diskUsage } from '../../system/disk/index.ts'
import { type RunFolder, readConfig } from '../run-folder.ts'
import { earlierCheckpointsOf, modelFilesOf } from './run-contents.ts'

/** A smaller saving is not worth a message. */
const NOTABLE_BYTES = 100e6
/** The file among a project's receipts whose existence says that the hint has been given. */
const MARKER = 'own-results-hint'

/** Returns the hint for a finished run whose script has saved results of its own, unless its project has had it. */
export async function ownResultsHint(run: Pick<RunFolder, 'path' | 'projectFiles'>, project: string): Promise<string | undefined> {
  const { spec } = readConfig(run.path)
  if (spec.ownResults) return undefined
  if (run.projectFiles.written.length === 0 && (await diskUsage(join(run.path, 'output'))) === 0) return undefined
  const hasOwnSchedule = (spec.checkpointEvery ?? spec.checkpointInterval ?? spec.keepCheckpoints) !== undefined
  const copies = run.projectFiles.delivered.flatMap(path => entryAt(join(run.path, PROJECT_FILES), path) ?? [])
  const savings = {
    "the run's model": totalBytes(await modelFilesOf(run.path)),
    'earlier checkpoints': hasOwnSchedule ? 0 : totalBytes(await earlierCheckpointsOf(run.path)),
    "second copies of the script's files": totalBytes(copies.filter(copy => copy.bytes >= LARGE_FILE_BYTES))
  }
  const total = Object.values(savings).reduce((sum, size) => sum + size)
  if (total < NOTABLE_BYTES) return undefined
  try {
    await writeFile(join(await makeReceiptsFolder(project), MARKER), '', { flag: 'wx' })
  } catch {
    // The hint has been given, or the project cannot remember it.
    return undefined
  }
  const parts = new Intl.ListFormat('en-GB').format(Object.entries(savings).flatMap(([name, size]) => (size > 0 ? name : [])))
  return `if the script saves all that you need, --own-results saves ${bytes(total)} in each run, by leaving out ${parts}`
}
