/** Tells the user of a script once what `--skip-model` would save. */
import { stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { bytes } from '../common/text/index.ts'
import { makeReceiptsFolder } from '../files/projects/index.ts'
import { diskUsage } from '../system/disk/index.ts'
import type { RunFolder } from './run-folder.ts'

/** A smaller saving is not worth a message. */
const NOTABLE_BYTES = 100e6
/** The file among a project's receipts whose existence says that the hint has been given. */
const MARKER = 'skip-model-hint'

/** Returns the hint for a finished run whose script has saved results of its own, unless its project has had it. */
export async function modelSizeHint(run: Pick<RunFolder, 'path' | 'model' | 'projectFiles'>, project: string): Promise<string | undefined> {
  if (run.model === undefined) return undefined
  if (run.projectFiles.written.length === 0 && (await diskUsage(join(run.path, 'output'))) === 0) return undefined
  const pretrained = await diskUsage(join(run.path, 'pretrained'))
  const total = (await stat(run.model)).size + pretrained
  if (total < NOTABLE_BYTES) return undefined
  try {
    await writeFile(join(await makeReceiptsFolder(project), MARKER), '', { flag: 'wx' })
  } catch {
    // The hint has been given, or the project cannot remember it.
    return undefined
  }
  const files = pretrained > 0 ? 'model.safetensors and pretrained' : 'model.safetensors'
  return `if the script saves all that you need, --skip-model leaves out ${files}, which saves ${bytes(total)} in each run`
}
