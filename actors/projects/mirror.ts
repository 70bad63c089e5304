/**
 * Gives a script a stand-in for its project, so that the project itself stays as it is. The stand-in is at the project's own path below a
 * root folder, and what is not copied is a link to the original. python/gradmesh_engine/verify/mirror.py replaces a link before a write.
 */
import { constants, existsSync } from 'node:fs'
import { appendFile, cp, lstat, mkdir, readdir, rm, symlink } from 'node:fs/promises'
import { basename, dirname, join, relative } from 'node:path'
import { createFolderAtomically } from '../../disk/index.ts'
import { archiveOfFolder, type Entry, extractArchive } from './archive.ts'
import { isPrivateName, listProject } from './project.ts'

/** Of what does not travel with a job, this much is copied too, because not every library's writes can be seen in time. */
const MAX_COPIED_ENTRIES = 2000
const MAX_COPIED_BYTES = 64e6

/**
 * Makes a stand-in below `folder`, unless another process has. Runs that use one each cannot overwrite each other's files.
 *
 * @returns the script's working directory, and the folder that the script's process has to know
 */
export async function openPrivateFolder(project: string, folder: string): Promise<{ cwd: string; mirror: string }> {
  const mirror = join(folder, '.private')
  if (!existsSync(mirror))
    await createFolderAtomically(mirror, async scratch => mirrorProject(project, await listProject(project), join(scratch, 'root')))
  return { cwd: join(mirror, 'root', project), mirror }
}

/** Makes the stand-in anew. @param entries - what travels with a job */
export async function mirrorProject(project: string, entries: readonly Entry[], root: string): Promise<void> {
  await rm(root, { recursive: true, force: true })
  await mkdir(join(root, project), { recursive: true })
  await extractArchive(archiveOfFolder(project, entries), join(root, project))
  const link = (path: string) => symlink(path, join(root, path))
  // A script may read `../data`.
  for (let inner = project; inner !== dirname(inner); inner = dirname(inner)) {
    for (const path of await childrenOf(dirname(inner))) if (path !== inner) await link(path)
  }

  const travelling = new Set(entries.map(({ path }) => join(project, path)))
  const folders = [project, ...entries.flatMap(({ type, path }) => (type === 'folder' ? join(project, path) : []))]
  const others = (await Promise.all(folders.map(childrenOf))).flat().filter(path => !travelling.has(path))
  const left = { entries: MAX_COPIED_ENTRIES, bytes: MAX_COPIED_BYTES }
  const queue = [...others]
  for (const path of queue) {
    const status = basename(path) === '__pycache__' ? undefined : await lstat(path).catch(() => undefined)
    if (status === undefined) continue
    const mayCopy = !isPrivateName(basename(path)) && left.entries-- > 0
    const children = mayCopy && status.isDirectory() ? await childrenOf(path) : undefined
    if (children !== undefined && children.length <= left.entries) {
      await mkdir(join(root, path))
      queue.push(...children)
    } else if (mayCopy && status.isFile() && status.size <= left.bytes) {
      left.bytes -= status.size
      await cp(path, join(root, path), { preserveTimestamps: true, mode: constants.COPYFILE_FICLONE }).catch(() => link(path))
    } else await link(path)
  }
  // These must not travel from here either. A rule cannot have a line break, but a question mark matches one.
  const rules = others.map(
    path =>
      `\n/${relative(project, path)
        .replace(/[\\*?[\] ]/g, '\\$&')
        .replace(/[\r\n]/g, '?')}`
  )
  const ignoreFile = join(root, project, '.gitignore')
  if (!(await lstat(ignoreFile).catch(() => undefined))?.isFile()) await rm(ignoreFile, { force: true })
  await appendFile(ignoreFile, rules.join(''))
}

/** Returns an argument with the stand-in in place of a path in the project, as in `--out=/srv/project/out`. */
export function withMirroredPath(argument: string, project: string, root: string): string {
  const start = argument.startsWith('/') ? 0 : argument.indexOf('=') + 1
  return `${argument.slice(start)}/`.startsWith(`${project}/`) ? argument.slice(0, start) + root + argument.slice(start) : argument
}

/** A folder that this user cannot list has nothing that the script could find either, unless it knows the name. */
async function childrenOf(folder: string): Promise<string[]> {
  return (await readdir(folder).catch(() => [])).map(name => join(folder, name))
}
