/** The state of dynamic loss scaling, as a checkpoint's manifest holds it. */
export interface LossScaleState {
  scale: number
  /** The number of steps since the scale last changed. */
  goodSteps: number
  /** The number of steps of the run that were skipped because of an overflow. */
  skippedSteps: number
}

/** Whether a value from a manifest is a valid {@link LossScaleState}. */
export function isLossScaleState(value: unknown): value is LossScaleState {
  const { scale, goodSteps, skippedSteps } = (value ?? {}) as Partial<LossScaleState>
  return [scale, goodSteps, skippedSteps].every(number => number !== undefined && Number.isSafeInteger(number) && number >= 0)
}
