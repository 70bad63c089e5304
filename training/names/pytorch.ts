/** How a job refers to a PyTorch module and to the dataset in its file. Commands import this, so it loads nothing heavy. */
import { modelFileName } from './model-file.ts'

export const PYTORCH_ENGINE = 'pytorch'

/** The `mesh` command that pip installs names its own interpreter in this variable. python/gradmesh/_command.py sets it. */
export const OWN_PYTHON_VARIABLE = 'GRADMESH_OWN_PYTHON'

/** Returns the interpreter of the environment into which pip has installed this command, if it has. */
export function ownPython(env: Record<string, string | undefined>): string | undefined {
  return env[OWN_PYTHON_VARIABLE] || undefined
}

/** The data URI of a job that trains on the `Dataset` of its model's file. */
export const OWN_DATA = 'python:train_dataset'

/** The variables that hide all GPUs from a process. */
export const NO_GPUS = { CUDA_VISIBLE_DEVICES: '', HIP_VISIBLE_DEVICES: '' }

/** A module that runs as with `python -m` is named like a script in the working directory, although no such file exists. */
export function scriptOfModule(name: string): string {
  return `-m ${name}`
}

/** So is a command that pip has installed. Each trainer looks for it in its own environment. */
export function scriptOfCommand(name: string): string {
  return `-x ${name}`
}

/** Returns a script's name as its user has typed it. */
export function typedName(script: string): string {
  return script.replace(/^-x /, '')
}

/** Whether a path ends in a result of {@link scriptOfModule} or {@link scriptOfCommand}. */
export function runsModule(script: string): boolean {
  return /(^|\/)-[mx] [^/]+$/.test(script)
}

export function isScriptName(name: string): boolean {
  return name.endsWith('.py') || runsModule(name)
}

/** Splits `net.py:build` into the file and the function, which defaults to `build`. It returns undefined for any other kind of model. */
export function parseModuleName(model: string): { file: string; builder: string } | undefined {
  if (runsModule(model)) return { file: model, builder: '' }
  const [, file, builder = 'build'] = /^(.+\.py)(?::([^:/]*))?$/s.exec(model) ?? []
  return file === undefined ? undefined : { file, builder }
}

/** Returns the file, the module or the command that a job's Python runs, if it runs any. */
export function programOf({ model, project }: { model: string; project?: string | undefined }) {
  const [, kind, name = parseModuleName(model)?.file] = /(?:^|\/)-([mx]) ([^/]+)$/.exec(model) ?? []
  return name === undefined ? undefined : { name, project, isModule: kind === 'm' }
}

/** Whether a model is a file that Keras has saved. */
export function isKerasFile(model: string): boolean {
  return /\.(keras|h5|hdf5)$/i.test(model)
}

export function isOwnData(uri: string): boolean {
  return uri.startsWith('python:')
}

/**
 * Returns the name under which a job stores its packed code, such as `net.py.json`. It never ends in `.py`, because a resumed run passes
 * that file as its model, and it would be taken for source code. A Keras file is stored as it is.
 */
export function codeFileName(model: string): string {
  return modelFileName(model.endsWith('.json') || isKerasFile(model) ? model : `${model}.json`)
}

/** The name under which a job stores its initial weights. */
export const WEIGHTS_FILE = 'weights.safetensors'

/** The name of the trained model. */
export const RESULT_FILE = 'model.safetensors'

/** The name under which a trained Keras model is saved too. */
export const KERAS_RESULT_FILE = 'model.keras'
