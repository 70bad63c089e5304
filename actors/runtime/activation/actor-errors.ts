import { ActorError, GradmeshError, InvalidParametersError } from '../../../common/index.ts'

/** Converts an exception of an actor's code to the error for its caller, whether local or remote. A GradmeshError is passed unchanged. */
export function toActorError(what: string, error: unknown): GradmeshError {
  if (error instanceof GradmeshError) return error
  const description = error instanceof Error ? `${error.name}: ${error.message}` : String(error)
  return new ActorError(`${what} threw ${description}`, { cause: error })
}

/** Encodes a value from an actor's code, and blames the actor rather than the caller if it cannot. @throws ActorError, TooLargeError */
export function blameActor<T>(encode: () => T): T {
  try {
    return encode()
  } catch (error) {
    throw error instanceof InvalidParametersError ? new ActorError(error.message, { cause: error }) : error
  }
}
