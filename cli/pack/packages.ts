import { existsSync, readFileSync, realpathSync } from 'node:fs'
import { dirname, join, posix } from 'node:path'
import { NotFoundError } from '../../common/index.ts'

type Manifest = Partial<Record<'dependencies' | 'optionalDependencies' | 'peerDependencies', Record<string, string>>> & {
  peerDependenciesMeta?: Record<string, { optional?: boolean }>
}

/**
 * Finds the packages that a package needs at run time, wherever npm or pnpm has put them, and lays them out in one `node_modules`.
 *
 * @returns the real folder of each package by its new path
 * @throws NotFoundError if a required package is not installed
 */
export function productionPackages(root: string): Map<string, string> {
  const placed = new Map([['.', root]])
  // A map is walked with what is added to it on the way, so all of a package's dependencies are placed before any of theirs.
  for (const [path, folder] of placed) {
    const manifest: Manifest = JSON.parse(readFileSync(join(folder, 'package.json'), 'utf8'))
    const { dependencies = {}, optionalDependencies = {}, peerDependencies = {}, peerDependenciesMeta = {} } = manifest
    const peers = Object.keys(peerDependencies).filter(name => !peerDependenciesMeta[name]?.optional)
    for (const name of new Set([...Object.keys({ ...dependencies, ...optionalDependencies }), ...peers])) {
      // Packages import `bare-*` only under the runtime Bare.
      if (/^(@types\/|bare-)/.test(name)) continue
      const installed = lookups(folder, name).find(candidate => existsSync(join(candidate, 'package.json')))
      if (installed === undefined) {
        if (!(name in dependencies) || name in optionalDependencies) continue
        throw new NotFoundError(`the package ${name}, which ${folder} needs, is not installed; install gradmesh again`)
      }
      const visible = lookups(path, name).find(candidate => placed.has(candidate))
      const real = realpathSync(installed)
      if (visible === undefined) placed.set(posix.join('node_modules', name), real)
      else if (placed.get(visible) !== real) placed.set(posix.join(path, 'node_modules', name), real)
    }
  }
  placed.delete('.')
  return placed
}

/** Lists the folders in which Node.js looks for a package, nearest first. */
function lookups(from: string, name: string): string[] {
  const here = join(from, 'node_modules', name)
  return dirname(from) === from ? [here] : [here, ...lookups(dirname(from), name)]
}
