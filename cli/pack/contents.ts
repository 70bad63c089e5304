// Lists the files that gradmesh needs at run time. The archive of `mesh pack` and the wheel both hold them.
import { readdirSync, statSync } from 'node:fs'
import { join, relative } from 'node:path'
import { isNotice } from './notices.ts'
import { productionPackages } from './packages.ts'

export const APPLICATION = 'deploy/spark/gradmesh_spark.py'
/** What is needed of the package besides its code. The addon's sources are there because its files are named by their hash. */
const OWN_FILES = [
  ...['package.json', 'LICENSE', 'LICENSE-APACHE', 'LICENSE-MIT', 'licenses', 'cli/launcher.mjs', 'cli/relaunch.mjs', APPLICATION],
  ...['native/artifact.mjs', 'native/build.mjs', 'native/src', 'python/gradmesh', 'python/gradmesh_engine']
]
/** Files of other packages that no program loads. YARN sets the mode of every file that it unpacks, so their number matters. */
const UNUSED = /\.([cm]?ts|map|md|markdown|h|c|cc|flow|tsbuildinfo)$|\/dist\/index\.min\.js$|\/dist-(es|types)\//i
/** The installation of esbuild puts a second copy of its binary here, for its own command. */
const ESBUILD_COMMAND = 'node_modules/esbuild/bin/esbuild'

export interface Sources {
  /** The folder of the package. */
  root: string
  /** The package's modules and their bundles, each with its new path. */
  code: { source: string; path: string }[]
  /** The parts of the addon. */
  addon: string[]
  /** The folder whose `node_modules` has the other packages. @default root */
  installed?: string
}

/** Returns the source of each file by its new path. */
export function packageFiles({ root, code, addon, installed = root }: Sources): Map<string, string> {
  const files = new Map<string, string>()
  const add = (source: string, path: string, isUsed: (path: string) => boolean = () => true): void => {
    const found = statSync(source, { throwIfNoEntry: false })
    if (found?.isFile() && isUsed(path)) files.set(path, source)
    for (const name of found?.isDirectory() ? readdirSync(source).sort() : []) {
      if (name !== 'node_modules' && name !== '__pycache__') add(join(source, name), `${path}/${name}`, isUsed)
    }
  }
  for (const name of OWN_FILES) add(join(root, name), name)
  for (const { source, path } of code) add(source, path, path => !path.endsWith('.d.ts') && !path.endsWith('.map'))
  for (const source of addon) add(source, relative(root, source))
  for (const [path, source] of productionPackages(installed)) add(source, path, path => isNotice(path) || !UNUSED.test(path))
  files.delete(ESBUILD_COMMAND)
  return files
}
