import type { SessionInit } from '../../../training/trainer/session/session.ts'

/** The parts of a session that would write a job's files, for tests of the training loop. They write nothing, and count their calls. */
export function withoutFiles(seen = { checkpoints: 0, exports: 0 }) {
  const write = async () => ({ name: String(++seen.checkpoints), step: 0 })
  return {
    checkpoints: { writeBetweenSteps: write, writeLast: write, async stateReleased() {}, async mirror() {}, pieceOfModel() {} },
    // Without the names of a model's files, the job's end is left to another trainer.
    evaluator: { evaluate: async () => undefined, export: async () => void seen.exports++ }
  } as unknown as Pick<SessionInit, 'checkpoints' | 'evaluator' | 'node'>
}
