/** A job's project on one node. */
import { createReadStream, existsSync } from 'node:fs'
import { readFile, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { createFolderAtomically } from '../../disk/index.ts'
import { extractArchive } from './archive.ts'
import { listFolder } from './listing.ts'
import { type Log, warnOnce } from './warnings.ts'

export interface ProjectCopy {
  /** The folder with the submitted files. */
  source: string
  /** The original folder if this machine has it, so that the script finds data that has not travelled. Otherwise it is `source`. */
  cwd: string
}

/** Extracts an archive into a folder unless that exists. Several processes may do this at the same time. */
export async function extractOnce(archive: string, folder: string): Promise<void> {
  if (existsSync(folder)) return
  await createFolderAtomically(folder, async scratch => void (await extractArchive(createReadStream(archive), scratch)))
}

/**
 * @param origin - the project's folder on the submitting machine
 * @param upload - the folder of the job's upload, which is deleted when the job ends, so that no script may work in it
 */
export async function unpackProject(archive: string, source: string, origin: string, upload?: string): Promise<ProjectCopy> {
  await extractOnce(archive, source)
  const isUploaded = upload !== undefined && origin.startsWith(upload)
  return { source, cwd: !isUploaded && existsSync(origin) ? origin : source }
}

/** Returns a script's arguments with `cwd` in place of the project's path on the user's machine, as in `--out=/srv/project/out`. */
export function withLocalPaths(args: readonly string[], { origin, cwd }: { origin: string; cwd: string }, upload = ''): string[] {
  const project = origin.startsWith(upload) ? origin.slice(upload.length) : origin
  return args.map(argument => {
    const start = argument.startsWith('/') ? 0 : argument.indexOf('=') + 1
    const isInProject = `${argument.slice(start)}/`.startsWith(`${project}/`)
    // A file that has not travelled may still be at its own path.
    const local = cwd + argument.slice(start + project.length)
    return isInProject && (existsSync(local) || !existsSync(argument.slice(start))) ? argument.slice(0, start) + local : argument
  })
}

/** Warns if a script would read files from its working directory that have another content than the submitted one. */
export async function warnOfStaleFiles({ source, cwd }: ProjectCopy, log: Log): Promise<void> {
  if (cwd === source) return
  const stale: string[] = []
  for (const { path, type, bytes } of await listFolder(source, ({ path }) => !/(\.py|__pycache__|\.gitignore)$/.test(path))) {
    if (type !== 'file') continue
    const found = await stat(join(cwd, path)).catch(() => undefined)
    const isSame = found?.size === bytes && (await readFile(join(cwd, path))).equals(await readFile(join(source, path)))
    if (!isSame) stale.push(path)
  }
  if (stale.length === 0) return
  const others = stale.length === 1 ? '' : ` and ${stale.length - 1} more files`
  await warnOnce(
    `${source}.warned`,
    log,
    `the script runs in ${cwd}, where this machine lacks the submitted version of ${stale[0]}${others}`
  )
}
