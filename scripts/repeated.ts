import { createHash } from 'node:crypto'
import { existsSync, globSync, mkdirSync, readFileSync, statSync } from 'node:fs'
import { dirname, join, relative, resolve } from 'node:path'
import { writeAtomicallySync } from '../system/disk/index.ts'
import { root } from './steps.ts'

/** The record is deleted together with node_modules. */
const STORE = join(root, 'node_modules/.cache/gradmesh/repeated.json')
/** The files that every test depends on, in addition to the modules that it imports. */
const ALWAYS = ['package-lock.json', ...globSync('native/src/**', { cwd: root }).sort()]

interface Count {
  /** The digest of the file and its dependencies. */
  of: string
  runs: number
}

/**
 * Records how many times each test file has passed in a row. Running all files takes hours, so the work can be interrupted and resumed. A
 * file's count is valid until the file or one of its transitive imports changes.
 */
export class Repeated {
  readonly #counts: Record<string, Count>
  readonly #digests = new Map<string, string>()

  constructor(anew: boolean) {
    this.#counts = !anew && existsSync(STORE) ? JSON.parse(readFileSync(STORE, 'utf8')) : {}
  }

  /** @param also - modules that the file runs in other processes without importing them */
  of(file: string, also: readonly string[]): number {
    const known = this.#counts[file]
    const of = digest([file, ...also])
    this.#digests.set(file, of)
    return known?.of === of ? known.runs : 0
  }

  /** Records a file's current number of passed runs, which is 0 after a failure. */
  note(file: string, runs: number): void {
    this.#counts[file] = { of: this.#digests.get(file)!, runs }
    mkdirSync(dirname(STORE), { recursive: true })
    writeAtomicallySync(STORE, [JSON.stringify(this.#counts, null, 1)], { flush: 'nothing' })
  }
}

function digest(files: readonly string[]): string {
  const found = new Set<string>()
  const add = (path: string) => {
    if (found.has(path) || !existsSync(path) || !statSync(path).isFile()) return
    found.add(path)
    if (!/\.m?[jt]s$/.test(path)) return
    for (const [, named] of readFileSync(path, 'utf8').matchAll(/'(\.\.?\/[^'\n]+)'/g)) add(resolve(dirname(path), named!))
  }
  for (const file of [...ALWAYS, ...files]) add(join(root, file))
  const hash = createHash('sha256')
  for (const path of [...found].sort()) hash.update(relative(root, path)).update(readFileSync(path))
  return hash.digest('hex')
}
