import { pathToFileURL } from 'node:url'
import { InvalidParametersError, NotFoundError } from '../../../common/index.ts'
import type { EngineDefinition } from './engine.ts'
import { onnxEngine } from './onnx.ts'

async function importEngine(url: string): Promise<EngineDefinition> {
  const { default: engine } = await import(url).catch(cause => {
    throw new InvalidParametersError(`the engine module ${url} cannot be loaded: ${String(cause.message).split('\n')[0]}`, { cause })
  })
  if (typeof engine?.name === 'string' && typeof engine.open === 'function') return engine
  throw new InvalidParametersError(`${url} does not define an engine; its default export needs a name and an open() function`)
}

/**
 * Loads a node's engine modules once, so that a mistake stops the node from starting. Its other processes load them from `urls`.
 *
 * @throws InvalidParametersError if a module defines no engine, or one whose name is taken
 */
export async function checkEngineModules(modules: (string | URL)[]): Promise<{ urls: string[]; names: string[] }> {
  const urls = modules.map(String).map(module => (module.startsWith('file:') ? module : pathToFileURL(module).href))
  const names = (await Promise.all(urls.map(importEngine))).map(engine => engine.name)
  const taken = names.findIndex((name, i) => name === onnxEngine.name || names.indexOf(name) < i)
  if (taken >= 0) throw new InvalidParametersError(`${urls[taken]}: there already is an engine called '${names[taken]}'; rename it`)
  return { urls, names }
}

/**
 * Returns the engine that a job names, or the ONNX engine if it names none.
 *
 * @param urls - the node's engine modules
 * @throws NotFoundError if none of them defines that engine
 */
export async function engineNamed(name = onnxEngine.name, urls: string[] = []): Promise<EngineDefinition> {
  if (name === onnxEngine.name) return onnxEngine
  const found = (await Promise.all(urls.map(importEngine))).find(engine => engine.name === name)
  if (found !== undefined) return found
  throw new NotFoundError(`this node has no engine called '${name}'; start it with --engine-module FILE`)
}
