import { actor, type Handlers } from '../../runtime/index.ts'
import type { Evaluation } from './definition.ts'
import type { TrainingRun } from './run.ts'

export type EvaluatorCalls = {
  /** Evaluates parameters on the test set. They are copied before anything is awaited. */
  evaluate(parameters: Float32Array): Evaluation
  /** Writes `model.onnx` and its companion files, and returns their names relative to the job's folder. */
  exportModel(request: { parameters: Float32Array; evaluation: Evaluation }): string[]
}

/**
 * Defines the actor that evaluates and exports a job's model, one call at a time. It runs in a trainer's process, which already has the
 * data, the model and the engine. Every trainer hosts one, but only the trainer that `evaluatorOf` picks calls it.
 */
export function evaluatorOn(run: TrainingRun) {
  return actor<TrainingRun, Handlers<TrainingRun, EvaluatorCalls>>('evaluator', {
    create: () => run,
    mailbox: 16,
    calls: {
      evaluate: ({ state, signal }, parameters) => state.evaluate(parameters, signal),
      exportModel: ({ state }, { parameters, evaluation }) => state.exportModel(parameters, evaluation)
    }
  })
}
