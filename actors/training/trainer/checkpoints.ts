import type { TrainingRun } from './run.ts'

export const writeCheckpoint = (run: TrainingRun, ...args: Parameters<TrainingRun['checkpoint']>) => run.checkpoint(...args)
export const restoreCheckpoint = (run: TrainingRun, ...args: Parameters<TrainingRun['restore']>) => run.restore(...args)
