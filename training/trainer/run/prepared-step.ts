import type { Progress } from '../../../jobs/records.ts'

/** A step, or a round of local steps, that a trainer can either apply or discard without any other trainer. */
export interface PreparedStep {
  /** The generation in which it was prepared. */
  origin: number
  before: Progress
  after: Progress
  /** Brings the state and the progress to `after`. */
  apply(): void
  /** Brings them to `before`. */
  discard(): void
}
