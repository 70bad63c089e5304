/** The comparison of runs that `mesh train` has stored. */
export { compareFinished } from './compare.ts'
export { runTable, trainerTable, writeFinishedReport } from './report.ts'
export { summarizeRun } from './run.ts'
