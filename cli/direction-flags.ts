import { InvalidParametersError } from '../common/index.ts'

export interface DirectionFlags {
  higherIsBetter?: boolean
  lowerIsBetter?: boolean
}

/** Returns whether a higher score is better, if a flag says so. */
export function directionOf({ higherIsBetter, lowerIsBetter }: DirectionFlags): boolean | undefined {
  if (higherIsBetter && lowerIsBetter) throw new InvalidParametersError('give only one of --higher-is-better and --lower-is-better')
  return lowerIsBetter ? false : higherIsBetter
}
