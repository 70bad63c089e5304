/** Packs a pip requirements file with the local files that it names, so that pip finds them on every node. */
import { createReadStream } from 'node:fs'
import { readFile, stat } from 'node:fs/promises'
import { dirname, isAbsolute, join, relative, resolve } from 'node:path'
import { InvalidParametersError, TooLargeError } from '../../common/index.ts'
import { bytes } from '../../common/text/index.ts'
import type { Entry } from '../../files/projects/index.ts'
import { archiveOf, listFolder, listProject, MAX_PROJECT_BYTES, REQUIREMENTS_FILE, totalBytes } from '../../files/projects/index.ts'

/** The name of the requirements file in its archive. */
export const MAIN_FILE = '.requirements.txt'
/** All entries get this time, so that an archive's hash depends only on the content. A wheel cannot hold a time before 1980. */
const MODIFIED = Date.UTC(2000, 0)

const OPTION = /^(-[rcfe]|--requirement|--constraint|--find-links|--editable)[\s=]*(?:"([^"]+)"|'([^']+)'|(\S+))/
/** Matches a requirement that pip takes for a path, up to its extras or markers. */
const PATH = /^(\.[^\s;[]*|[^\s;[@]*\/[^\s;[]*|[^\s;[@]+\.(?:whl|zip|tar\.gz))/

/**
 * Returns the archive of a requirements file. Its relative paths count from its folder.
 *
 * @param path - the file, or the archive of an earlier run
 * @throws InvalidParametersError or TooLargeError that names the file
 */
export async function packRequirements(path: string): Promise<AsyncIterable<Uint8Array>> {
  const main = isAbsolute(path) ? await stat(path).catch(() => undefined) : undefined
  if (!main?.isFile()) throw new InvalidParametersError(`--requirements: there is no file at ${path}; check the path`)
  if (path.endsWith(`/${REQUIREMENTS_FILE}`)) return createReadStream(path)
  const root = dirname(path)
  const entries = new Map<string, Entry>()
  const visited = new Set<string>()
  const add = ({ mode: _mode, inode: _inode, isSparse: _isSparse, ...entry }: Entry) =>
    entries.set(entry.path, { ...entry, modified: MODIFIED })
  const visit = async (file: string): Promise<void> => {
    for (const { named, option } of pathsIn(await readFile(file, 'utf8'))) {
      const isNested = /^-(r|c|-requirement|-constraint)$/.test(option)
      const isIndex = /^-(f|-find-links)$/.test(option)
      const absolute = resolve(isNested || isIndex ? dirname(file) : root, named)
      const inside = relative(root, absolute)
      const found = await stat(absolute).catch(() => undefined)
      if (found === undefined) throw new InvalidParametersError(`${file} names ${named}, but ${absolute} does not exist; check the path`)
      if (inside.split('/')[0] === '..') {
        throw new InvalidParametersError(`${file} names ${named}, which is outside ${root} and would not travel; move it there`)
      }
      if (found.isDirectory()) {
        // Git usually ignores wheels, so only a package's sources follow the rules of a project.
        const listed = await (isIndex ? listFolder(absolute) : listProject(absolute))
        for (const entry of listed) add({ ...entry, path: join(inside, entry.path) })
      } else if (!visited.has(inside)) {
        visited.add(inside)
        add({ path: inside, type: 'file', bytes: found.size, modified: 0 })
        if (isNested) await visit(absolute)
      }
    }
  }
  add({ path: MAIN_FILE, type: 'file', bytes: main.size, modified: 0 })
  await visit(path)
  const size = totalBytes([...entries.values()])
  if (size > MAX_PROJECT_BYTES) {
    throw new TooLargeError(
      `the files that ${path} names have ${bytes(size)}, but at most ${bytes(MAX_PROJECT_BYTES)} travel with a job; ` +
        'name them by a URL, or by an absolute path that every node has'
    )
  }
  return archiveOf([...entries.values()], entry => createReadStream(entry.path === MAIN_FILE ? path : join(root, entry.path)))
}

/** Returns the relative paths in a requirements file, each with the option that it follows. Each node resolves the others itself. */
function pathsIn(text: string): { named: string; option: string }[] {
  const lines = text.replace(/\\\r?\n/g, '').split('\n')
  return lines.flatMap(whole => {
    const line = whole.replace(/(^|\s)#.*/s, '').trim()
    const [, option = '', ...values] = OPTION.exec(line) ?? []
    const value = line.startsWith('-') ? values.find(Boolean) : PATH.exec(line)?.[1]
    const isRelative = value !== undefined && !isAbsolute(value) && !/^[a-z][\w+]*:|^~|\$\{/i.test(value)
    return isRelative ? [{ named: value.replace(/\[.*\]$/, ''), option }] : []
  })
}
