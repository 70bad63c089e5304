/** Interprets the name of a job's model for every engine, without opening it. Commands import this file, so it loads nothing heavy. */

import { modelFileName } from './model-file.ts'
import { codeFileName, isKerasFile, OWN_DATA, PYTORCH_ENGINE, parseModuleName } from './pytorch.ts'

/** What the name of a model says about it. */
export interface ModelReference {
  /** The name without the part that selects something inside the file. It is not a path if the model is built in. */
  file: string
  /** The name of the model's copy in the folder of a job or a run. */
  storedName: string
  /** The engine and the default data of a kind of file that only one engine reads. */
  implied?: { engine: string; data?: string }
}

/** @param engine - the engine that the job names, if any */
export function parseModelReference(model: string, engine?: string): ModelReference {
  const module = (engine ?? PYTORCH_ENGINE) === PYTORCH_ENGINE ? parseModuleName(model) : undefined
  if (module !== undefined)
    return { file: module.file, storedName: codeFileName(model), implied: { engine: PYTORCH_ENGINE, data: OWN_DATA } }
  if ((engine ?? PYTORCH_ENGINE) === PYTORCH_ENGINE && isKerasFile(model))
    return { file: model, storedName: codeFileName(model), implied: { engine: PYTORCH_ENGINE } }
  return { file: model, storedName: engine === PYTORCH_ENGINE ? codeFileName(model) : modelFileName(model) }
}
