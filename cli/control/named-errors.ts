import type { NodeService } from '../../actors/training/service-types.ts'
import { ActorError, fromWireError, GradmeshError, toWireError } from '../../common/index.ts'
import type { Route } from './answer.ts'

/** Returns routes whose errors name hosts instead of peer ids. The errors of an actor's own code are the user's text and are not changed. */
export function withNamedErrors(routes: Iterable<[string, Route]>, service: NodeService): Map<string, Route> {
  const rethrow = (error: unknown): never => {
    if (!(error instanceof GradmeshError) || error instanceof ActorError || service.withHostNames === undefined) throw error
    throw fromWireError({ ...toWireError(error), message: service.withHostNames(error.message) })
  }
  return new Map(Array.from(routes, ([pattern, route]) => [pattern, args => route(args).catch(rethrow)]))
}
