// runs long
// Holds the structure of docs/internals/architecture.md: what a module may import and what a protocol core may touch.
import { existsSync, globSync, readFileSync } from 'node:fs'
import { builtinModules } from 'node:module'
import { dirname, join, posix } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import ts from 'typescript'
import { exemptions, modules } from './boundaries.ts'

const root = dirname(dirname(fileURLToPath(import.meta.url)))

/** Folders that are not part of the product and may import anything; nothing of the product imports them. */
const around = ['test', 'bench', 'examples', 'scripts']

/** What no protocol core may touch: its time, timers and randomness come from `env` and effects. */
const forbiddenNames = new Set([
  'setTimeout',
  'setInterval',
  'setImmediate',
  'queueMicrotask',
  'randomUUID',
  'randomBytes',
  'getRandomValues',
  'hrtime'
])
const forbiddenMembers = new Set(['Date.now', 'performance.now', 'Math.random', 'process.nextTick', 'crypto.subtle'])

const sources = list('**/*.{ts,tsx,mts,mjs,js}').filter(path => !path.endsWith('.d.mts'))
const product = sources.filter(path => moduleOf(path) !== undefined)

t.test('imports go downwards only, and to another module only through its entry points', async t => {
  const wrong: string[] = []
  const bypasses = new Set<string>()
  for (const path of product) {
    const from = moduleOf(path) as string
    for (const specifier of importsOf(path)) {
      if (!specifier.startsWith('.')) continue
      const target = posix.normalize(posix.join(posix.dirname(path), specifier))
      const to = moduleOf(target)
      if (to === undefined) {
        if (target !== 'package.json') wrong.push(`${path} imports ${target}, which is no part of the product`)
        continue
      }
      if (to === from) continue
      // Every module may write files and start children, except common, which does no I/O.
      const allowed = to.startsWith('system/') ? !from.startsWith('common') : modules[from]?.imports.includes(to)
      if (!allowed) wrong.push(`${path} imports ${target}: ${from} may not import ${to}`)
      else if (!entryPointsOf(to).includes(target)) bypasses.add(`${path} imports ${target}`)
    }
  }
  t.same(wrong, [])
  const exempt = new Set(exemptions.map(([from, to]) => `${from} imports ${to}`))
  const unlisted = [...bypasses].filter(pair => !exempt.has(pair))
  const obsolete = [...exempt].filter(pair => !bypasses.has(pair))
  t.same(unlisted, [], 'import one of the entry points that test/boundaries.ts declares')
  t.same(obsolete, [], 'remove the exemptions that are no longer needed from test/boundaries.ts')
})

t.test('every entry point besides index.ts is imported by another module', async t => {
  const imported = new Set<string>()
  for (const path of product) {
    const targets = importsOf(path).map(specifier => posix.join(posix.dirname(path), specifier))
    for (const target of targets) if (moduleOf(target) !== moduleOf(path)) imported.add(target)
  }
  const declared = Object.keys(modules).flatMap(name => entryPointsOf(name).slice(1))
  const unused = declared.filter(path => !imported.has(path))
  t.same(unused, [])
})

t.test('light entry points load neither libp2p nor ONNX Runtime', async t => {
  const light = Object.entries(modules).flatMap(([name, { light = [] }]) => light.map(file => `${name}/${file}`))
  const loadsHeavyCode = (trail: string) => trail.endsWith(' → libp2p') || trail.endsWith(' → training/platform/onnx-runtime.ts')
  t.same(trailsFrom(light).filter(loadsHeavyCode), [])
  t.equal(trailsFrom(['mesh/index.ts', 'inference/predictor.ts']).filter(loadsHeavyCode).length, 2, 'the check finds both')
})

t.test("every property test takes the project's seed", async t => {
  const properties = sources.filter(path => path.startsWith('test/') && /\bfc\.(assert|check|sample)\(/.test(read(path)))
  const unseeded = properties.filter(path => !/\b(testSeed|seeded)\(\)/.test(read(path)))
  t.same(unseeded, [], 'pass { seed: testSeed() } to fast-check')
})

t.test('there are no import cycles, not even between types', async t => {
  const cycles: string[] = []
  const done = new Set<string>()
  const visitFile = (path: string, trail: string[]): void => {
    if (trail.includes(path)) cycles.push([...trail.slice(trail.indexOf(path)), path].join(' → '))
    if (trail.includes(path) || done.has(path) || !product.includes(path)) return
    for (const specifier of importsOf(path)) {
      if (specifier.startsWith('.')) visitFile(posix.join(posix.dirname(path), specifier), [...trail, path])
    }
    done.add(path)
  }
  for (const path of product) visitFile(path, [])
  t.same(cycles, [])
})

t.test('the simulated world is imported by tests, tools and simulated training only', async t => {
  const wrong = product
    .filter(path => moduleOf(path) !== 'mesh/simulation' && !path.startsWith('experiments/simulator/'))
    .filter(path => importsOf(path).some(specifier => specifier.includes('mesh/simulation/')))
  t.same(wrong, [])
})

t.test('every module has an index.ts with a module comment and an example', async t => {
  const wrong = Object.keys(modules)
    .filter(room => product.some(path => moduleOf(path) === room))
    .filter(room => room !== 'cli')
    .map(room => posix.join(room, 'index.ts'))
    .filter(path => !existsSync(join(root, path)) || !/@packageDocumentation[\s\S]*@example/.test(read(path)))
  t.same(wrong, [])
})

t.test('the product imports only packages that are dependencies, and depends on none in vain', async t => {
  const manifest = JSON.parse(read('package.json')) as Record<'dependencies' | 'optionalDependencies', object | undefined>
  const listed = new Set(Object.keys({ ...manifest.dependencies, ...manifest.optionalDependencies }))
  const used = new Set<string>()
  const wrong: string[] = []
  for (const path of [...product, ...list('**/pb/**/*.ts')]) {
    for (const specifier of importsOf(path)) {
      if (specifier.startsWith('.') || specifier.startsWith('node:')) continue
      if (builtinModules.includes(specifier)) {
        wrong.push(`${path} imports ${specifier} without node:`)
        continue
      }
      const name = specifier.split('/', specifier.startsWith('@') ? 2 : 1).join('/')
      used.add(name)
      if (!listed.has(name)) wrong.push(`${path} imports ${name}, which package.json does not list under dependencies`)
    }
  }
  for (const name of listed) if (!used.has(name)) wrong.push(`nothing imports ${name}`)
  t.same(wrong, [])
})

t.test('protocol cores, and what they import, touch no clock, timer, randomness or I/O', async t => {
  const wrong: string[] = []
  const cores = new Set(product.filter(isCore))
  t.ok(cores.size > 0, 'there are cores')
  // A set is walked with what is added to it on the way.
  // The kernels are arithmetic, in whichever language; only how they are loaded is not. The same holds for ONNX Runtime's matrix product.
  const loadsKernels = (path: string) => moduleOf(path) === 'native' || path === 'training/platform/load-onnx-runtime.ts'
  for (const path of cores) for (const used of usedBy(path)) if (!loadsKernels(used)) cores.add(used)
  t.ok(cores.has('mesh/membership/state.ts'), 'also what a core imports is looked at')
  for (const path of cores) {
    for (const specifier of importsOf(path)) if (specifier.startsWith('node:')) wrong.push(`${path} imports ${specifier}`)
    visit(parse(path), node => {
      if (ts.isIdentifier(node) && forbiddenNames.has(node.text)) wrong.push(`${path} mentions ${node.text}`)
      if (ts.isPropertyAccessExpression(node) && forbiddenMembers.has(node.getText())) wrong.push(`${path} mentions ${node.getText()}`)
      if (ts.isNewExpression(node) && node.expression.getText() === 'Date') wrong.push(`${path} mentions new Date`)
    })
  }
  t.same(wrong, [])
})

t.test('the built-in methods use only what the package exports to plug-ins', async t => {
  const folder = 'training/methods/'
  const methods = product.filter(path => path.startsWith(folder))
  const wrong: string[] = []
  for (const path of methods) {
    const imports = parse(path).statements.filter(ts.isImportDeclaration)
    if (imports.length !== importsOf(path).length) wrong.push(`${path} has a dynamic import or a re-export`)
    for (const { moduleSpecifier, importClause } of imports) {
      const target = resolved(path, moduleSpecifier)
      if (target?.startsWith(folder) || target === 'training/toolkit/api.ts') continue
      const names = importClause?.namedBindings
      const isError = (name: ts.ImportSpecifier) => definedIn('index.ts', (name.propertyName ?? name.name).text) === 'common/errors.ts'
      const onlyErrors = target === 'common/index.ts' && names !== undefined && ts.isNamedImports(names) && names.elements.every(isError)
      if (!onlyErrors) wrong.push(`${path} imports ${moduleSpecifier.getText()}`)
    }
  }
  t.ok(methods.length > 0, 'there are methods')
  t.match(read('index.ts'), "export * from './training/toolkit/api.ts'")
  t.same(wrong, [])
})

t.test('a file that is started by its path is found in the built package too', async t => {
  const wrong = product.filter(path => /new URL\(\s*['"`][^'"`]*\.ts['"`]/.test(read(path)))
  t.same(wrong, [], 'dist/ holds .js files: take the ending from import.meta.url')
})

t.test('no file names a folder of one machine', async t => {
  const texts = [...sources, ...list('**/*.{md,json,sh,cc,h,proto}'), ...list('.ci/{run,older-cpp-files,**/*.sh}')]
  // Every host of test/hosts has /home/user.
  const wrong = texts.filter(path => /(?<![\w.:-])\/(?!home\/user\b)(?:work|home|root|Users)\/\w/.test(read(path)))
  t.same(wrong, [])
})

t.test('tests draw their seeds with testSeed(), so that a second attempt repeats them', async t => {
  const wrong = list('test/**/*.ts').filter(path => /\bseed = .*(Date\.now|Math\.random|randomInt|randomUUID)\(/i.test(read(path)))
  t.same(wrong, [])
})

t.test('a step of CI runs the folder of each test that needs real nodes or other programs', async t => {
  const folders = list('.ci/steps/*.sh').flatMap(path => read(path).match(/test\/\w+\/[\w-]+\/(?=[;\s])/g) ?? [])
  const tests = list('test/{faults,interop,pretrained}/**/*.test.ts')
  t.same(
    tests.filter(path => !folders.some(folder => path.startsWith(folder))),
    []
  )
})

t.test('no test runs alone', async t => {
  const wrong = list('test/**/*.ts').filter(path => /\b(?:t|tap|test)\.only\(/.test(read(path)))
  t.same(wrong, [])
})

t.test('the lock file names no registry', async t => {
  const { packages } = JSON.parse(read('package-lock.json')) as { packages: Record<string, { resolved?: string }> }
  const wrong = Object.entries(packages).filter(([, entry]) => entry.resolved !== undefined)
  t.same(wrong, [], 'npm install with omit-lockfile-registry-resolved=true, as .npmrc has it')
})

function isCore(path: string): boolean {
  const name = posix.basename(path)
  if (name === 'core.ts' || name.endsWith('-core.ts')) return true
  return /^(training\/(strategies\/|compression\/|collectives\/(?!native\/))|jobs\/(ledger\/|coordinator\/group\.)|actors\/placement\/placement\.)/.test(
    path
  )
}

/** The files of the product that a file uses at run time: where what it imports by name is defined, past faces that only hand it on. */
function usedBy(path: string): Set<string> {
  const files = new Set<string>()
  for (const node of parse(path).statements) {
    if (!(ts.isImportDeclaration(node) || ts.isExportDeclaration(node)) || node.moduleSpecifier === undefined) continue
    const target = resolved(path, node.moduleSpecifier)
    const names = ts.isImportDeclaration(node) ? node.importClause?.namedBindings : node.exportClause
    if (target === undefined || isTypeOnly(node)) continue
    if (names === undefined || !(ts.isNamedImports(names) || ts.isNamedExports(names))) files.add(target)
    else for (const one of names.elements) if (!one.isTypeOnly) files.add(definedIn(target, (one.propertyName ?? one.name).text) ?? target)
  }
  return files
}

/** Follows `name` from an index.ts to the file that defines it; undefined where it is not among what `path` exports. */
function definedIn(path: string, name: string): string | undefined {
  const everything: string[] = []
  for (const node of parse(path).statements) {
    if (!ts.isExportDeclaration(node) || node.moduleSpecifier === undefined) continue
    const target = resolved(path, node.moduleSpecifier)
    if (target === undefined) continue
    if (node.exportClause === undefined) everything.push(target)
    else if (ts.isNamedExports(node.exportClause)) {
      const one = node.exportClause.elements.find(e => e.name.text === name)
      if (one !== undefined) return definedIn(target, (one.propertyName ?? one.name).text)
    }
  }
  const own = new RegExp(`^export (?:async )?(?:const|let|function\\*?|class|abstract class|interface|type) ${name}\\b`, 'm')
  if (own.test(read(path))) return path
  for (const target of everything) {
    const found = definedIn(target, name)
    if (found !== undefined) return found
  }
  return undefined
}

function resolved(path: string, specifier: ts.Expression): string | undefined {
  const text = ts.isStringLiteral(specifier) ? specifier.text : ''
  return text.startsWith('.') ? posix.normalize(posix.join(posix.dirname(path), text)) : undefined
}

/** Returns, for each file or package that loading `paths` loads, one chain of imports that leads to it. */
function trailsFrom(paths: string[]): string[] {
  const trails = new Map(paths.map(path => [path, path]))
  // A map is walked with what is added to it on the way.
  for (const [path, trail] of trails) {
    if (moduleOf(path) === undefined) continue
    for (const node of parse(path).statements) {
      if (!(ts.isImportDeclaration(node) || ts.isExportDeclaration(node)) || node.moduleSpecifier === undefined) continue
      const target = resolved(path, node.moduleSpecifier) ?? (node.moduleSpecifier as ts.StringLiteral).text
      if (!isTypeOnly(node) && !trails.has(target)) trails.set(target, `${trail} → ${target}`)
    }
  }
  return [...trails.values()]
}

function isTypeOnly(node: ts.ImportDeclaration | ts.ExportDeclaration): boolean {
  return ts.isImportDeclaration(node) ? node.importClause?.phaseModifier === ts.SyntaxKind.TypeKeyword : node.isTypeOnly
}

/** Returns the paths of a module's entry points, with `index.ts` first. */
function entryPointsOf(name: string): string[] {
  const { entries = [], light = [] } = modules[name] ?? {}
  return ['index.ts', ...entries, ...light].map(file => posix.join(name, file))
}

/** Returns the module that contains a path, or undefined for tests and tools. */
function moduleOf(path: string): string | undefined {
  if (!path.includes('/')) return path === 'index.ts' ? '.' : undefined
  if (around.some(folder => path.startsWith(`${folder}/`))) return undefined
  return Object.keys(modules)
    .filter(room => path.startsWith(`${room}/`))
    .sort((a, b) => b.length - a.length)[0]
}

/** Source paths with forward slashes, generated code and what git ignores left out. */
function list(pattern: string): string[] {
  const generated = !pattern.includes('/pb/')
  return globSync(pattern, { cwd: root, exclude: ['node_modules', 'dist', '.tap', 'runs', 'build', '**/build', 'coverage', '.git'] })
    .map(path => path.replaceAll('\\', '/'))
    .filter(path => !(generated && path.includes('/pb/')))
    .sort()
}

function read(path: string): string {
  return readFileSync(join(root, path), 'utf8')
}

/** Every module a file imports, also dynamically and for types only. */
function importsOf(path: string): string[] {
  return ts.preProcessFile(read(path), true, true).importedFiles.map(file => file.fileName)
}

function parse(path: string): ts.SourceFile {
  return ts.createSourceFile(path, read(path), ts.ScriptTarget.Latest, true)
}

function visit(node: ts.Node, each: (node: ts.Node) => void): void {
  each(node)
  ts.forEachChild(node, child => visit(child, each))
}
