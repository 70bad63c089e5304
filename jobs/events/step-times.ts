// The terminal and the dashboard both import this file, so that their shares of a step agree.

const PHASES = ['computeMs', 'exchangeMs', 'updateMs', 'dataWaitMs', 'saveMs'] as const

type StepTimes = Partial<Record<(typeof PHASES)[number], number | null>>

export function stepMs(times: StepTimes): number {
  return PHASES.reduce((sum, phase) => sum + (times[phase] ?? 0), 0)
}

/** Returns the fraction of some trainers' time that they spend on communication. */
export function exchangeShare(trainers: StepTimes[]): number {
  const all = trainers.reduce((sum, times) => sum + stepMs(times), 0)
  return all === 0 ? 0 : trainers.reduce((sum, times) => sum + (times.exchangeMs ?? 0), 0) / all
}
