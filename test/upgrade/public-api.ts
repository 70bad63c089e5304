// Lists what programs can rely on in a checkout of gradmesh: exports, commands, flags, HTTP routes and JSON keys, one on each line.
import { existsSync, readdirSync, readFileSync } from 'node:fs'
import { join, relative } from 'node:path'
import { pathToFileURL } from 'node:url'
import type { Command } from 'commander'
import ts from 'typescript'

/** How many levels of keys are listed for an export, and for a JSON document. */
const EXPORT_DEPTH = 2
const JSON_DEPTH = 4

/** Returns the sorted lines that describe the public interface of the checkout in `root`. */
export async function publicApi(root: string): Promise<string[]> {
  const { program } = await import(pathToFileURL(join(root, 'cli/program.ts')).href)
  // The context is used only when a command runs.
  return [...new Set([...commandLines(program({})), ...new TypeReader(root).lines(), ...pythonLines(root)])].sort()
}

function* commandLines(command: Command, parent = ''): Generator<string> {
  const name = `${parent}${command.name()}`
  for (const called of [command.name(), ...command.aliases()]) yield `command ${parent}${called}`
  for (const index of command.registeredArguments.keys()) yield `argument ${name} ${index + 1}`
  for (const option of command.options) {
    for (const flag of [option.long, option.short].filter(flag => flag !== undefined)) {
      if (!option.required) yield `flag ${name} ${flag}`
      if (option.required || option.optional) yield `flag ${name} ${flag} VALUE`
    }
  }
  for (const child of command.commands) yield* commandLines(child, `${name} `)
}

/** Reads exports, routes and JSON keys from the types of the sources, so that it also finds the keys that only a rare event has. */
class TypeReader {
  readonly #root: string
  readonly #entries: { name: string; file: string }[]
  readonly #program: ts.Program
  readonly #checker: ts.TypeChecker

  constructor(root: string) {
    this.#root = root
    const { exports } = JSON.parse(readFileSync(join(root, 'package.json'), 'utf8')) as { exports: Record<string, { default?: string }> }
    this.#entries = Object.entries(exports).flatMap(([name, { default: built }]) =>
      built === undefined ? [] : [{ name: join('gradmesh', name), file: join(root, built.replace(/^\.\/dist\/(.*)\.js$/, '$1.ts')) }]
    )
    const { config } = ts.readConfigFile(join(root, 'tsconfig.json'), ts.sys.readFile)
    const { options } = ts.convertCompilerOptionsFromJson(config.compilerOptions, root)
    const files = [...this.#entries.map(entry => entry.file), join(root, 'cli/program.ts')]
    this.#program = ts.createProgram(files, { ...options, incremental: false, typeRoots: [join(root, 'node_modules/@types')] })
    this.#checker = this.#program.getTypeChecker()
  }

  *lines(): Generator<string> {
    for (const { name, file } of this.#entries) yield* this.#exports(name, file)
    for (const file of this.#program.getSourceFiles()) {
      if (!/^(cli|web)\//.test(relative(this.#root, file.fileName))) continue
      for (const node of descendants(file)) yield* [...this.#record(node), ...this.#route(node)]
    }
  }

  *#exports(entry: string, file: string): Generator<string> {
    const checker = this.#checker
    for (const exported of checker.getExportsOfModule(checker.getSymbolAtLocation(this.#program.getSourceFile(file)!)!)) {
      const symbol = exported.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(exported) : exported
      if (symbol.flags & ts.SymbolFlags.Value)
        yield* this.#keys(`export ${entry} ${exported.name}`, checker.getTypeOfSymbol(symbol), EXPORT_DEPTH)
      if (symbol.flags & ts.SymbolFlags.Type)
        yield* this.#keys(`type ${entry} ${exported.name}`, checker.getDeclaredTypeOfSymbol(symbol), EXPORT_DEPTH)
    }
  }

  /** Yields the keys of a line that a command prints with `--json`, if `node` is a call such as `output.record({ type: 'job', ...job })`. */
  *#record(node: ts.Node): Generator<string> {
    if (!ts.isCallExpression(node) || !/\boutput\.record$/.test(node.expression.getText())) return
    const record = node.arguments[0]!
    // The type of an object literal has lost the value of its key `type`, so that is read from the key's own expression.
    const written = ts.isObjectLiteralExpression(record) ? record.properties.find(key => key.name?.getText() === 'type') : undefined
    const named = written && this.#checker.getTypeAtLocation(ts.isPropertyAssignment(written) ? written.initializer : written.name!)
    for (const type of members(this.#checker.getTypeAtLocation(record))) {
      const names = members(named ?? this.#checker.getTypeOfSymbol(type.getProperty('type')!))
      for (const name of names) yield* this.#keys(`json ${name.isStringLiteral() ? name.value : '*'}`, type, JSON_DEPTH)
    }
  }

  /** Yields a route and the keys of its response, if `node` declares one. */
  *#route(node: ts.Node): Generator<string> {
    const route = this.#routeName(node)
    if (route === undefined) return
    yield `route ${route}`
    const handler = ts.isCallExpression(node) ? node.arguments.at(-1)! : node
    for (const call of descendants(handler).filter(ts.isCallExpression)) {
      const callee = call.expression.getText()
      const body = callee === 'c.json' ? call.arguments[0] : /^(json|sendResult|sendLines)$/.test(callee) ? call.arguments[1] : undefined
      if (body !== undefined) yield* this.#keys(`route ${route} body`, this.#checker.getTypeAtLocation(body), JSON_DEPTH)
    }
  }

  /** Returns a route's method and its path below the prefix `/v1`, with `*` for each parameter. */
  #routeName(node: ts.Node): string | undefined {
    // Release 0.1.0 has a table of routes, with rows such as ['GET jobs/*', handler].
    if (ts.isArrayLiteralExpression(node) && node.elements.length === 2)
      return /^'(GET|POST) (.+)'$/.exec(node.elements[0]!.getText())?.slice(1).join(' /')
    if (!ts.isCallExpression(node) || !ts.isPropertyAccessExpression(node.expression) || node.arguments.length < 2) return undefined
    const method = node.expression.name.text
    if (!['get', 'post', 'put', 'delete'].includes(method)) return undefined
    const path = this.#checker.getTypeAtLocation(node.arguments[0]!)
    if (!path.isStringLiteral() || !path.value.startsWith('/')) return undefined
    return `${method.toUpperCase()} ${path.value.replace(/^\/v1\//, '/').replace(/:\w+(\{.*?\})?/g, '*')}`
  }

  /** Yields `path`, and the paths of the keys below it. `f(1)` stands for the first argument of a function, and `f()` for its result. */
  *#keys(path: string, type: ts.Type, depth: number): Generator<string> {
    yield path
    if (depth === 0) return
    const checker = this.#checker
    for (const member of members(type)) {
      if (!(member.flags & (ts.TypeFlags.Object | ts.TypeFlags.Intersection))) continue
      if (/^(Promise|Array|ReadonlyArray|AsyncIterable|AsyncGenerator)$/.test(member.getSymbol()?.name ?? '')) {
        const [item] = checker.getTypeArguments(member as ts.TypeReference)
        // A recursive type, such as that of a JSON value, would never end.
        if (item !== undefined && item !== type) yield* this.#keys(path, item, depth)
        continue
      }
      for (const key of member.getProperties().filter(isPublic))
        yield* this.#keys(`${path}.${key.name}`, checker.getTypeOfSymbol(key), depth - 1)
      for (const signature of member.getCallSignatures()) {
        for (const [index, parameter] of signature.parameters.entries())
          yield* this.#keys(`${path}(${index + 1})`, checker.getTypeOfSymbol(parameter), depth - 1)
        yield* this.#keys(`${path}()`, signature.getReturnType(), depth - 1)
      }
    }
  }
}

const members = (type: ts.Type): ts.Type[] => (type.isUnion() ? type.types : [type])

/** Whether a key is one that gradmesh declares, and that a program may use. */
function isPublic({ name, declarations = [] }: ts.Symbol): boolean {
  const isHidden = (declaration: ts.Declaration) =>
    declaration.getSourceFile().fileName.includes('/node_modules/') ||
    (ts.getCombinedModifierFlags(declaration) & ts.ModifierFlags.NonPublicAccessibilityModifier) !== 0
  return !/^(#|__@|prototype$)/.test(name) && !(declarations.length > 0 && declarations.every(isHidden))
}

function descendants(node: ts.Node, found: ts.Node[] = []): ts.Node[] {
  found.push(node)
  node.forEachChild(child => void descendants(child, found))
  return found
}

/** Yields the Python package's exports, with their methods, fields and parameters. It relies on ruff's formatting, and needs no Python. */
function* pythonLines(root: string, parent = 'gradmesh'): Generator<string> {
  const folder = join(root, 'python', ...parent.split('.'))
  if (!existsSync(join(folder, '__init__.py'))) return
  const read = (file: string) => readFileSync(join(folder, file), 'utf8').replace(/"""[\s\S]*?"""/g, '')
  const exported = [.../__all__ = \[([^\]]*)\]/.exec(read('__init__.py'))![1]!.matchAll(/\w+/g)].map(([name]) => name)
  yield* exported.map(name => `python ${parent}.${name}`)
  for (const name of readdirSync(folder)) if (/^[a-z]+$/.test(name)) yield* pythonLines(root, `${parent}.${name}`)
  for (const file of readdirSync(folder).filter(name => name.endsWith('.py'))) {
    const module = file.startsWith('_') ? parent : `${parent}.${file.slice(0, -'.py'.length)}`
    for (const block of read(file).split(/^(?=def |class )/m)) {
      const [, keyword, name] = /^(def|class) ([A-Za-z]\w*)/.exec(block) ?? []
      if (name === undefined || (module === parent && !exported.includes(name))) continue
      const path = `python ${module}.${name}`
      yield path
      if (keyword === 'def') yield* pythonParameters(path, block)
      else {
        for (const [, field] of block.matchAll(/^ {4}([a-z]\w*): /gm)) yield `${path}.${field}`
        for (const method of block.matchAll(/^ {4}def ([a-z]\w*|__\w+__)\(/gm))
          yield* pythonParameters(`${path}.${method[1]}`, block.slice(method.index))
      }
    }
  }
}

function* pythonParameters(path: string, definition: string): Generator<string> {
  yield path
  const [signature] = definition.split(/\) -> /)
  for (const [, name] of signature!.matchAll(/(\w+): /g)) yield `${path}(${name})`
}
