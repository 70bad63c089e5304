/** Starts the PyTorch engine and exchanges tensors with it. */

export { readSafetensorsMetadata } from '../../checkpoint/safetensors.ts'
export { checkPython, installCommand, pythonIsMissing } from './interpreter.ts'
export { type LaunchInit, launch } from './launch.ts'
export { FATAL_ERROR, type Log, PythonOutput, RANK_PREFIX, TRACEBACK } from './output.ts'
export { checkOwnDataOptions, type OwnDataInfo, ownDataset, samplesOf } from './own-data.ts'
export { type PythonProcess, processInitOf } from './process.ts'
export type { ModuleArgument, Predict } from './schema.ts'
export { readScriptCode } from './script-imports.ts'
export { Staging } from './shared-memory.ts'
export { findProgram, packLeftBehind, readLeftBehind, readLeftSettings, readSource, sourceFilesOf } from './source.ts'
