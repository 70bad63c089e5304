// Decides whether a higher or a lower score is better. A wrong guess would reverse every finding, so an unclear case is an error.
import { InvalidParametersError } from '../../common/index.ts'
import { directionOfName } from '../score-direction.ts'

export interface Evidence {
  /** What the user has declared with a flag or in the experiment. */
  given: boolean | undefined
  /** What the script has passed to `job.score`, where false is also the default. */
  reported: boolean | undefined
  /** The values of each run in their order. */
  curves: number[][]
}

/**
 * @param advice - the end of the error's message
 * @throws InvalidParametersError if the direction is neither declared nor evident
 */
export function isHigherBetter(name: string, { given, reported, curves }: Evidence, advice = ''): boolean {
  if (given !== undefined) return given
  const named = directionOfName(name)
  const ask = (problem: string) => new InvalidParametersError(`${problem}; pass --higher-is-better or --lower-is-better${advice}`)
  if (reported === false && named === true && curves.length > 0) throw ask(`job.score has got '${name}' without higher_is_better=True`)
  const known = reported ?? named
  if (known !== undefined) return known
  // A value that rises may also be the loss of a model that overfits.
  if (curves.every(values => values.at(-1)! < values[0]!)) return false
  throw ask(`it is not evident whether a higher or a lower '${name}' is better`)
}
