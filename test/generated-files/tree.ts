// Reads what a user has on a host.
import { copyFileSync, existsSync, mkdtempSync, readdirSync, readFileSync, rmSync, statSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join, relative } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { HOME, type Host } from '../hosts/index.ts'
import type { Tree } from './compare.ts'

/** Returns the paths in the home folder, without the node's own state and caches. */
export function userFolders(host: Host): string[] {
  return readdirSync(host.path()).flatMap(name => (name.startsWith('.') ? [] : host.path(name)))
}

/** Reads the project and all that is beside it. */
export async function readTree(host: Host, project: string): Promise<Tree> {
  const tree: Tree = new Map()
  const pointers: { key: string; type: 'link' | 'path'; target: string }[] = []
  const folders = ['']
  for (const folder of folders) {
    for (const entry of readdirSync(host.path(folder), { withFileTypes: true })) {
      const path = join(folder, entry.name)
      const key = relative(project, path)
      if (path.startsWith('.') || key === '.gradmesh' || entry.name === '__pycache__') continue
      if (entry.isDirectory()) {
        folders.push(path)
        tree.set(key, { type: 'folder', content: '', attributes: attributesOf(host.path(path)) })
      } else if (entry.isSymbolicLink()) pointers.push({ key, type: 'link', target: join(HOME, path) })
      else if (path.endsWith('.path') && host.read(path) !== '') pointers.push({ key, type: 'path', target: host.read(path) })
      else
        tree.set(key, {
          type: 'file',
          content: path.endsWith('.db') ? rowsOf(host.path(path)) : readFileSync(host.path(path), 'latin1'),
          attributes: attributesOf(host.path(path))
        })
    }
  }
  if (pointers.length === 0) return tree
  // Only the host itself can follow an absolute link.
  const resolve = ['realpath', '--canonicalize-missing', `--relative-to=${join(HOME, project)}`, '--']
  const targets = (await host.output([...resolve, ...pointers.map(({ target }) => target)])).split('\n')
  for (const [index, { key, type }] of pointers.entries()) tree.set(key, { type, content: targets[index]! })
  return tree
}

function attributesOf(file: string): string {
  const found = statSync(file)
  const mode = `mode ${(found.mode & 0o777).toString(8)}`
  return found.isDirectory() ? mode : `${mode}, ${found.nlink} names and ${512 * found.blocks + 100_000 < found.size ? 'some' : 'no'} holes`
}

/** It reads a copy, because SQLite changes a database that has a journal. */
function rowsOf(file: string): string {
  const folder = mkdtempSync(join(tmpdir(), 'gradmesh-rows-'))
  for (const suffix of ['', '-wal', '-journal']) if (existsSync(file + suffix)) copyFileSync(file + suffix, join(folder, `copy${suffix}`))
  const database = new DatabaseSync(join(folder, 'copy'))
  try {
    const rows = database.prepare('select * from steps order by rowid').all()
    return rows.map(row => `row ${Object.values(row)}\n`).join('')
  } catch (error) {
    return String(error)
  } finally {
    database.close()
    rmSync(folder, { recursive: true })
  }
}
