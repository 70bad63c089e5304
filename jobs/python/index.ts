/** Starts a job's Python code: it chooses the interpreter, installs the requirements, sets the variables and limits the process. */
export { REQUIREMENTS_FEATURE } from '../features.ts'
export * from './environment.ts'
export { JobProcess, type JobProcessInit } from './job-process.ts'
export { jobEnvironment, withholdVariables } from './node-variables.ts'
export { packRequirements } from './requirements.ts'
export type { SpareKey, SpareRecipe } from './spare-core.ts'
export { engineFolder, nextLine } from './supervisor.ts'
export { type SpareSource, type StartedScript, startScript, type WarmStart } from './warm-start.ts'
