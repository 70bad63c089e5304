// Holds the order of the folders in training. tidy.test.ts holds the order of the modules.
import { globSync, readFileSync } from 'node:fs'
import { join, posix } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import ts from 'typescript'

const root = fileURLToPath(new URL('../../training', import.meta.url))

/**
 * The folders, and the files outside any folder, from the bottom up. Each imports only those before it. A subfolder that is not listed
 * belongs to its parent.
 */
const ORDER = [
  'job/loop-owner.ts',
  'failure-message.ts',
  'plugins/references.ts',
  'load-onnx-runtime.ts',
  'onnx-runtime.ts',
  'trusted-network.ts',
  'nccl-environment.ts',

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
  'model/file-name.ts',
  'engines/pytorch/names.ts',
  'model/reference.ts',
  'job/options',
  'job/spec.ts',
  'job/applicable.ts',
  'job/effective-settings.ts',
  'engines/parts.ts',
  'job/split.ts',
  'job/speed/wording.ts',
  'service-types.ts',

  // Models, and the jobs that train them.
  'checkpoint',
  'model',
  'engines',
  'shared-data',
  'trainer/definition.ts',
  'job',

  // The trainer's process.
  'trainer/network',
  'trainer/run',
  'trainer/session',
  'trainer/loops',
  'trainer',

  // What a node and the commands use.
  'probe',
  'hosting.ts',
  'simulation.ts',
  'index.ts',
  'torchrun'
]

/** The folder `script` has a part of several layers. Each of its files may import what that layer may. */
const SCRIPT_FILES = {
  checkpoint: ['packed-state', 'state-passages'],
  engines: ['description', 'engine'],
  job: ['short-jobs', 'spec', 'submission'],
  'trainer/loops': ['agreement', 'agreement-core', 'asynchronous', 'epoch-end', 'pace', 'read-ahead', 'start', 'synchronous'],
  trainer: ['check', 'files', 'handover', 'script-folder', 'simulated', 'stages', 'start-up']
}

/** The imports that still point upwards. This list may only shrink. */
const UPWARD_IMPORTS = ['trainer/definition.ts → trainer/network/bulk-ports.ts']

const files = globSync('**/*.ts', { cwd: root }).map(path => path.replaceAll('\\', '/'))

/** Returns the most specific entry of the order that contains a file. */
function layerOf(path: string): string | undefined {
  if (path.startsWith('script/')) return Object.entries(SCRIPT_FILES).find(([, names]) => names.includes(posix.basename(path, '.ts')))?.[0]
  return ORDER.filter(layer => path === layer || path.startsWith(`${layer}/`)).sort((a, b) => b.length - a.length)[0]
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
  t.same([...new Set(upwards.map(({ path, target }) => `${path} → ${target}`))].sort(), UPWARD_IMPORTS)
})
