/**
 * A job or an experiment refers to a plug-in by giving the path of a module in place of the name of a strategy, a codec or an optimizer.
 * This file recognizes such references, and holds the plug-ins that load.ts has loaded into this thread.
 */
import { InvalidParametersError } from '../../common/index.ts'

export type PluginKind = 'strategy' | 'codec' | 'optimizer'

/** The path of a plug-in's module. */
export type PluginPath = `${string}.${'ts' | 'mts' | 'cts' | 'js' | 'mjs' | 'cjs' | 'py'}`

/** The feature that a node publishes if it runs the plug-ins of jobs. */
export const PLUGINS_FEATURE = 'plugins'

/** A codec's path may be followed by a number, like `top-k:0.01`. */
const REFERENCE = /^(.+\.(?:[cm]?[jt]s|py))(?::([0-9.e-]+))?$/

/** The settings that can refer to plug-ins. A job calls the strategy's options `strategyOptions`, and an experiment `options`. */
export interface Algorithms {
  strategy?: string
  strategyOptions?: Record<string, unknown>
  options?: Record<string, unknown>
  optimizer?: { name?: string }
}

export interface PluginReference {
  kind: PluginKind
  /** The text that stands in place of a name. */
  reference: string
}

export function isPlugin(name: unknown): name is PluginPath {
  return typeof name === 'string' && REFERENCE.test(name)
}

/** Splits a reference into the module's path and the number after it. */
export function parseReference(reference: string): { path: string; parameter?: string } {
  const [, path = reference, parameter] = REFERENCE.exec(reference) ?? []
  return { path, parameter }
}

export function pluginsOf({ strategy, strategyOptions, options = strategyOptions, optimizer }: Algorithms): PluginReference[] {
  const names: [PluginKind, unknown][] = [
    ['strategy', strategy],
    ['codec', options?.['codec']],
    ['optimizer', optimizer?.name]
  ]
  return names.flatMap(([kind, reference]) => (isPlugin(reference) ? [{ kind, reference }] : []))
}

/** Returns a job's specification with another path for each of its plug-ins. */
export function withPluginPaths<T extends Omit<Algorithms, 'options'>>(spec: T, pathOf: (path: string, kind: PluginKind) => string): T {
  const changed: Algorithms = {}
  for (const { kind, reference } of pluginsOf(spec)) {
    const { path } = parseReference(reference)
    const name = pathOf(path, kind) + reference.slice(path.length)
    if (kind === 'strategy') changed.strategy = name
    else if (kind === 'codec') changed.strategyOptions = { ...spec.strategyOptions, codec: name }
    else changed.optimizer = { ...spec.optimizer, name }
  }
  return { ...spec, ...changed }
}

/** Returns `mine` for `./mine.ts`, and also for the name under which a job stores that module. */
export function pluginName(reference: string): string {
  return parseReference(reference).path.replace(/^.*\/|(\.(strategy|codec|optimizer))?\.([cm]?[jt]s|py)$/g, '')
}

/** Returns the name under which a job stores a plug-in, such as `mine.strategy.cjs`. */
export function bundleFileName(reference: string, kind: PluginKind): string {
  const name = pluginName(reference).replace(/^\W|[^\w.-]/g, '_')
  return `${name.slice(0, 64) || '_'}.${kind}.cjs`
}

const loaded = new Map<string, unknown>()

export function registerPlugin({ kind, reference }: PluginReference, plugin: unknown): void {
  loaded.set(`${kind} ${reference}`, plugin)
}

/** @throws InvalidParametersError if this thread has not loaded the plug-in */
export function loadedPlugin<T>(kind: PluginKind, reference: string): T {
  const plugin = loaded.get(`${kind} ${reference}`)
  if (plugin !== undefined) return plugin as T
  throw new InvalidParametersError(
    `the ${kind} ${reference} is not loaded; only the job's or the experiment's own settings can name a plug-in`
  )
}
