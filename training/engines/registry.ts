import { pathToFileURL } from 'node:url'
import { InvalidParametersError, NotFoundError } from '../../common/index.ts'
import { PYTORCH_ENGINE } from '../names/pytorch.ts'
import type { EngineDefinition } from './engine.ts'
import { onnxEngine } from './onnx.ts'
import { adaptPlugin } from './plugin.ts'
import { checkPython, type PythonNeeds } from './pytorch/interpreter.ts'

/**
 * The PyTorch engine is listed among a node's engine modules as this prefix and the path of the interpreter. The processes of a node that
 * was started without `--python` therefore cannot find the engine.
 */
const PYTHON_PREFIX = 'python:'

async function importEngine(url: string): Promise<EngineDefinition> {
  if (url.startsWith(PYTHON_PREFIX)) return (await import('./pytorch/definition.ts')).pytorchEngine(url.slice(PYTHON_PREFIX.length))
  const { default: engine } = await import(url).catch(cause => {
    throw new InvalidParametersError(`the engine module ${url} cannot be loaded: ${String(cause.message).split('\n')[0]}`, { cause })
  })
  if (typeof engine?.name === 'string' && typeof engine.open === 'function') return adaptPlugin(engine)
  throw new InvalidParametersError(`${url} does not define an engine; its default export needs a name and an open() function`)
}

/**
 * Loads a node's engine modules once, so that a mistake stops the node from starting. Its other processes load them from `urls`.
 *
 * @param python - the interpreter for the PyTorch engine, if the node has one
 * @throws InvalidParametersError if a module defines no engine or one whose name is taken, or if the interpreter lacks what it `needs`
 */
export async function checkEngineModules(
  modules: (string | URL)[],
  python?: string,
  needs: PythonNeeds = 'framework'
): Promise<{ urls: string[]; names: string[]; python?: string; scriptPython?: string; actorPython?: string }> {
  const urls = modules.map(String).map(module => (module.startsWith('file:') ? module : pathToFileURL(module).href))
  const names = (await Promise.all(urls.map(importEngine))).map(engine => engine.name)
  const taken = names.findIndex((name, i) => [onnxEngine.name, PYTORCH_ENGINE].includes(name) || names.indexOf(name) < i)
  if (taken >= 0) throw new InvalidParametersError(`${urls[taken]}: there already is an engine called '${names[taken]}'; rename it`)
  if (python === undefined) return { urls, names }
  const { python: checked, framework } = await checkPython(python, needs)
  const withoutEngine = { urls, names, actorPython: checked, ...(framework !== undefined && { scriptPython: checked }) }
  if (framework !== 'torch') return withoutEngine
  return { ...withoutEngine, urls: [...urls, PYTHON_PREFIX + checked], names: [...names, PYTORCH_ENGINE], python: checked }
}

/** Returns the interpreter of the PyTorch engine among a node's engine modules, if it has that engine. */
export function pythonIn(urls: string[] = []): string | undefined {
  return urls.find(url => url.startsWith(PYTHON_PREFIX))?.slice(PYTHON_PREFIX.length)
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
  const flag = name === PYTORCH_ENGINE ? '--python' : '--engine-module FILE'
  throw new NotFoundError(`this node has no engine called '${name}'; start it with ${flag}`)
}
