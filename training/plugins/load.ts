/** Runs the modules of plug-ins in this thread. A node's own process never does that; see inspect.ts. */
import { SourceMap } from 'node:module'
import { basename } from 'node:path'
import { compileFunction } from 'node:vm'
import * as errors from '../../common/errors.ts'
import { invariant } from '../../common/index.ts'
import { type Algorithms, parseReference, pluginsOf, registerPlugin } from '../names/plugins.ts'
import * as api from '../toolkit/api.ts'
import { bundlePlugin, type PluginBundle } from './bundle.ts'
import { Guard } from './guard.ts'
import { guardedCodec, guardedOptimizer, guardedStrategy } from './guarded.ts'
import { type PythonRuleSource, pythonRuleStrategy } from './python-rule.ts'

/** The module `gradmesh` as a plug-in sees it. Its errors are then of the same classes as those of the process that runs it. */
const gradmesh = { ...errors, ...api }
const SOURCE_MAP_MARKER = '//# sourceMappingURL=data:application/json;base64,'

const bundles = new Map<string, PluginBundle>()

/**
 * Bundles and loads the plug-ins that a job or an experiment refers to. `strategyNamed`, `codecNamed` and `createOptimizer` then accept
 * those references. A plug-in that was loaded before is read again, because its file may have changed.
 *
 * @param cwd - the base of relative paths
 * @throws InvalidParametersError if a module cannot be compiled, throws, does not return or exports the wrong thing
 */
export function loadPlugins(algorithms: Algorithms, cwd?: string): void {
  for (const plugin of pluginsOf(algorithms)) loadBundle(bundlePlugin(plugin, cwd))
}

/** Returns the code that {@link loadPlugins} has loaded for these settings, which another thread can pass to {@link loadBundle}. */
export function bundlesOf(algorithms: Algorithms): PluginBundle[] {
  return pluginsOf(algorithms).map(({ kind, reference }) => {
    const bundle = bundles.get(`${kind} ${reference}`)
    invariant(bundle !== undefined, 'a plug-in is loaded before its code is passed on')
    return bundle
  })
}

/** @throws InvalidParametersError if the module throws, does not return or exports the wrong thing */
export function loadBundle(bundle: PluginBundle): void {
  const { kind, reference, code } = bundle
  const { path, parameter } = parseReference(reference)
  const filename = `gradmesh-${kind}-plugin`
  const guard = new Guard(`the ${kind} ${basename(path)}`, error => sourceLineOf(error, filename, code))
  const value = guard.call('while it was loading', () => evaluate(code, filename))
  if (value === undefined) guard.fail(`has no default export; define it with 'export default'`)
  if (parameter !== undefined && !(kind === 'codec' && typeof value === 'function')) guard.fail(`takes no number; remove ':${parameter}'`)
  if (parameter !== undefined && !Number.isFinite(Number(parameter))) guard.fail(`takes a number after the colon, not '${parameter}'`)
  const guarded = { strategy: guardedStrategy, codec: guardedCodec, optimizer: guardedOptimizer }[kind]
  const { python } = (kind === 'strategy' ? Object(value) : {}) as { python?: PythonRuleSource }
  registerPlugin(
    bundle,
    python ? pythonRuleStrategy(python) : guarded(guard, value, parameter === undefined ? undefined : Number(parameter))
  )
  bundles.set(`${kind} ${reference}`, bundle)
}

/** Runs a bundle and returns its default export. */
function evaluate(code: string, filename: string): unknown {
  const module = { exports: {} as { default?: unknown } }
  const require = (name: string): unknown => {
    const found = name === 'gradmesh' ? gradmesh : process.getBuiltinModule(name)
    if (found === undefined) throw new Error(`a plug-in cannot import '${name}'`)
    return found
  }
  compileFunction(code, ['module', 'exports', 'require'], { filename })(module, module.exports, require)
  return module.exports.default
}

/** Returns the innermost place in the plug-in's sources on an error's stack, such as `mine.ts:12`. */
function sourceLineOf({ stack = '' }: Error, filename: string, code: string): string | undefined {
  const [, line, column] = new RegExp(`${filename}:(\\d+):(\\d+)`).exec(stack) ?? []
  const at = code.lastIndexOf(SOURCE_MAP_MARKER)
  if (line === undefined || at < 0) return undefined
  const map = new SourceMap(JSON.parse(Buffer.from(code.slice(at + SOURCE_MAP_MARKER.length), 'base64').toString()))
  const origin = map.findOrigin(Number(line), Number(column))
  return 'fileName' in origin ? `${origin.fileName}:${origin.lineNumber}` : undefined
}
