/** What a node needs to run inference jobs and to serve models. */
export { inferenceKind } from './job/kind.ts'
export { modelActor } from './model-actor.ts'
export { servingKind } from './serving/kind.ts'
