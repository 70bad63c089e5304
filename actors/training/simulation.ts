/** The parts of a trainer that a simulated run uses as they are. */

export { createArenas, initializeParameters, resizeArenas, resizeOptimizer, TAIL } from './engines/arenas.ts'
export { onnxEngine } from './engines/onnx.ts'
export { checkSpec } from './job/records.ts'
export { paceOf } from './script/pace.ts'
export { OpenedScript } from './script/simulated.ts'
export { checkScriptStrategy } from './script/spec.ts'
export { type BatchSlice, BatchSlices } from './trainer/loops/batch-slices.ts'
export { evaluateModel } from './trainer/run/evaluator.ts'
export { OptimizerStep } from './trainer/run/optimizer-step.ts'
