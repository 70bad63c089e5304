// What the control socket and the TCP server do with the person behind a request.
import type { MiddlewareHandler } from 'hono'
import { AdmissionError } from '../common/index.ts'
import type { Caller, JobStatus } from '../node/service-types.ts'
import type { Env, RequestContext } from './http.ts'
import { isAdministrative } from './roles.ts'

/** Whether the caller may change a job. A request without a caller has the server's own token, or comes from the node's user. */
export function mayManage(caller: Caller | undefined, { owner }: Pick<JobStatus, 'owner'>): boolean {
  return caller === undefined || caller.role === 'admin' || (caller.role === 'submit' && caller.name === owner)
}

/** Returns what to call the job in a request's path, so that a name means the caller's own job. A node in another process does that itself. */
export async function requestedJob(c: RequestContext): Promise<string> {
  const { caller, node } = c.var
  const name = c.req.param('job') ?? ''
  return (caller && (await node?.jobIdFor?.(name, caller.name))) ?? name
}

/**
 * Returns what to call the job that a request changes. For anyone but an admin that is its id, because a name may soon mean another job.
 *
 * @throws AdmissionError if the caller may not change it
 */
export async function managedJob({ var: { caller, node, signal } }: RequestContext, name: string): Promise<string> {
  if (mayManage(caller, {})) return name
  const status = await node.job(name, { signal })
  if (mayManage(caller, status)) return status.job
  const whose = status.owner === undefined ? 'has no owner, so only' : `belongs to ${status.owner}, so only they or`
  throw new AdmissionError(`job ${status.job} ${whose} an admin may stop, pin or delete it`)
}

/** Logs administrative actions. A server whose node is in another process leaves that to the node's control socket. */
export const logActions: MiddlewareHandler<Env> = async (c, next) => {
  await next()
  const { caller, node, detail } = c.var
  // What other people do is not logged, or they could push the actions of admins out of the log.
  if (!mayManage(caller, {}) || !isAdministrative(c.req.method, c.req.path)) return
  const action = `${c.req.method} ${c.env.incoming.url}`
  node?.access?.record?.({ user: caller?.name, token: caller?.token, action, detail, status: c.res.status })
}
