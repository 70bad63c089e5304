import { NotFoundError, VersionError } from '../../common/index.ts'

/** Rethrows an error. @throws VersionError if it says that the node's release does not have the route */
export function explainMissingRoute(cause: unknown): never {
  if (!(cause instanceof NotFoundError && /has no (GET|POST) /.test(cause.message))) throw cause
  throw new VersionError('the node on this machine runs a release that lacks this command; restart it with this release', { cause })
}
