/**
 * The names that scripts usually give their results and downloads. They serve only where there is no original to observe: in a job that
 * does not run on the submitting machine, and between two jobs.
 */
import { basename, join } from 'node:path'
import { childrenOf } from './borrowing.ts'
import type { Entry } from './entry.ts'
import { entryAt, MAX_ENTRIES } from './listing.ts'
import { isOpaqueFolder, isPrivateName, PROJECT_FILES } from './never-sent.ts'
import { isRunFolder } from './run-folders.ts'

/**
 * Only names with one of these words count as results. A script that downloads its data unless `data` exists must not find an empty folder
 * of that name.
 */
const RESULT_WORD = /(?<![a-z])(run|exp|experiment|trial|version|result|output|out|log|metric|score|history)s?(?![a-z])/i
/** Other folders among results count if they may belong to a series. An empty checkpoint would make a script try to resume from it. */
const OTHER_RUN = /^(train|val|predict)$|^\d|\d$/
const CHECKPOINT = /checkpoint|ckpt|epoch|step/i
/** The name of a folder into which scripts download. */
export const DOWNLOADS = /^\.?(data|datasets?|caches?|downloads?)$/i
/** Captures the stem and the number of a folder in a series of runs. */
export const NUMBERED_RUN = /^(.*(?:run|exp|experiment|trial|version|train)[-_]?)(\d{1,9})$/is
/** Results are followed this deep, as in `runs/detect/train2`. */
const MAX_DEPTH = 3
/** In a folder with another name, only this many entries are looked at. */
const MAX_OTHER_ENTRIES = 1000

/**
 * Returns the folders of results among what stays behind, so that a script finds the next free `runs/expN` on every machine. They
 * travel empty.
 *
 * @param mayName - whether an entry may leave the machine at all
 */
export async function outlineOfResults(project: string, behind: readonly Entry[], mayName: (entry: Entry) => boolean): Promise<Entry[]> {
  const outline = new Map<string, Entry>()
  const queue = behind.filter(({ type }) => type === 'folder').map(entry => ({ entry, parents: [] as Entry[] }))
  for (const { entry, parents } of queue) {
    const { path } = entry
    if (outline.size >= MAX_ENTRIES) break
    if (path.split('/').some(name => DOWNLOADS.test(name) || isPrivateName(name)) || !mayName(entry)) continue
    if (isRunFolder(join(project, path))) continue
    const name = basename(path)
    const isResult = RESULT_WORD.test(path)
    const isRun = (RESULT_WORD.test(name) || OTHER_RUN.test(name)) && !CHECKPOINT.test(name)
    if (isResult && isRun) for (const own of [...parents, entry]) outline.set(own.path, own)
    const folder = join(project, path)
    if (parents.length >= (isResult ? MAX_DEPTH : 1)) continue
    if (name === PROJECT_FILES || isOpaqueFolder(folder)) continue
    for (const child of await childrenOf(folder, isResult ? MAX_ENTRIES : MAX_OTHER_ENTRIES)) {
      const inner = child.isDirectory() ? entryAt(project, join(path, child.name)) : undefined
      if (inner !== undefined) queue.push({ entry: inner, parents: [...parents, entry] })
    }
  }
  return [...outline.values()]
}
