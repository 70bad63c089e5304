import { readFileSync } from 'node:fs'
import { join, posix } from 'node:path'
import { root } from './steps.ts'

/** A module that users can import. */
export interface PackageEntry {
  /** The key in `exports`, such as `./data`. */
  subpath: string
  /** The name to import, such as `gradmesh/data`. */
  name: string
  /** The path of its TypeScript source. */
  source: string
}

/** Returns the modules that `exports` in package.json lists. */
export function packageEntries(): PackageEntry[] {
  const manifest = JSON.parse(readFileSync(join(root, 'package.json'), 'utf8'))
  return Object.entries<string | { default: string }>(manifest.exports).flatMap(([subpath, target]) => {
    if (typeof target === 'string') return []
    const source = join(root, target.default.replace(/^\.\/dist\//, '').replace(/\.js$/, '.ts'))
    return [{ subpath, name: posix.join(manifest.name, subpath), source }]
  })
}
