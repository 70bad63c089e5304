// Holds the order of the folders in training/. tidy.test.ts holds the order of the modules.
import { globSync, readFileSync } from 'node:fs'
import { join, posix } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import ts from 'typescript'

const root = fileURLToPath(new URL('../../training', import.meta.url))

/** The folders from the bottom up. Each imports only those before it. A subfolder that is not listed belongs to its parent. */
const ORDER = [
  // How users name models and plug-ins, and what the machine provides.
  'names',
  'platform',

  // Algorithms: the interface of a strategy, the parts that algorithms are made of, and then the algorithms.
  'exchange',
  'compression',
  'collectives',
  'toolkit',
  'methods',
  'optimizers',
  'strategies',
  'plugins',

  // What a user can ask for.
  'spec',

  // Models, and the jobs that train them.
  'checkpoint',
  'model',
  'engines',
  'shared-data',
  'job',

  // The trainer's process.
  'trainer/network',
  'trainer/run',
  'trainer/session',
  'trainer/loops',
  'trainer',

  // What a node and the commands use.
  'probe',
  '.',
  'torchrun',
  'spread'
]

const files = globSync('**/*.ts', { cwd: root }).map(path => path.replaceAll('\\', '/'))

/** Returns the most specific entry of the order that contains a file. */
function layerOf(path: string): string | undefined {
  if (!path.includes('/')) return '.'
  return ORDER.filter(layer => path.startsWith(`${layer}/`)).sort((a, b) => b.length - a.length)[0]
}

/** Returns the files of this module that a file imports, also dynamically and for types only. */
function importsOf(path: string): string[] {
  const { importedFiles } = ts.preProcessFile(readFileSync(join(root, path), 'utf8'), true, true)
  const relative = importedFiles.map(file => file.fileName).filter(specifier => specifier.startsWith('.'))
  return relative.map(specifier => posix.join(posix.dirname(path), specifier)).filter(target => !target.startsWith('../'))
}

t.test('the order lists every folder, and none that is gone', async t => {
  const unlisted = files.filter(path => layerOf(path) === undefined)
  const empty = ORDER.filter(layer => !files.some(path => layerOf(path) === layer))
  t.same(unlisted, [])
  t.same(empty, [])
})

t.test('imports between the folders of training go downwards only', async t => {
  const heightOf = (path: string) => ORDER.indexOf(layerOf(path) ?? '')
  const imports = files.flatMap(path => importsOf(path).map(target => ({ path, target })))
  const upwards = imports.filter(({ path, target }) => heightOf(target) > heightOf(path))
  t.ok(imports.length > files.length, 'the imports were found')
  t.same([...new Set(upwards.map(({ path, target }) => `${path} → ${target}`))].sort(), [])
})
