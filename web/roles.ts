// Declares the role that each route needs, and the requests that are logged. A route that is not listed here is for admins only.
import { ROLES, type Role } from '../node/service-types.ts'

/** In a pattern, `*` stands for one segment of the path. */
const READ = [
  'GET /v1/server',
  'POST /v1/session',
  'GET /v1/ping',
  'GET /v1/status',
  'GET /v1/links',
  'GET /v1/resources',
  'GET /v1/values',
  'GET /metrics',
  'GET /v1/jobs',
  'GET /v1/jobs/*',
  'GET /v1/jobs/*/(events|summary|series|logs|output|files)',
  'GET /v1/jobs/*/files/*',
  'GET /v1/(retention|actors|deployments|processes|policy)',
  'GET /v1/actors/*/log'
]

/** The routes of a job also check that the caller owns it. `--strategy auto` tests the links. */
const SUBMIT = ['POST /v1/jobs', 'POST /v1/submissions', 'POST /v1/jobs/*/(stop|stacks|spread|pin|unpin|fetched|remove)', 'POST /v1/links']

/** The requests that read what only an admin may see. They are logged like changes. */
const LOGGED_READS = ['GET /v1/backup', 'GET /v1/stored-actors/export', 'GET /v1/actors/*/state']

/** The changes that are ordinary use of the mesh. A job's record says who submitted it. */
const NOT_LOGGED = [
  'POST /v1/(session|jobs|submissions|links|folders|tokens/find)',
  'POST /v1/jobs/*/(fetched|spread)',
  'POST /v1/commands/*',
  '(PUT|DELETE) /v1/folders/*(/*)?',
  'POST /v1/actors/*/call',
  'POST /v1/(maps|maps/*|tasks)',
  'POST (/v1)?/actors/*/*/*'
]

const [isRead, isSubmit, isLoggedRead, isNotLogged] = [READ, SUBMIT, LOGGED_READS, NOT_LOGGED].map(patterns => {
  const expression = new RegExp(`^(${patterns.join('|').replaceAll('*', '[^/]*')})$`)
  return (method: string, path: string): boolean => expression.test(`${method} ${path}`)
})

/** Returns the lowest role that may make a request. */
export function roleFor(method: string, path: string): Role {
  return isRead(method, path) ? 'read' : isSubmit(method, path) ? 'submit' : 'admin'
}

export function includesRole(held: Role, needed: Role): boolean {
  return ROLES.indexOf(held) >= ROLES.indexOf(needed)
}

/** Whether a request is an administrative action if an admin makes it. */
export function isAdministrative(method: string, path: string): boolean {
  return method === 'GET' || method === 'HEAD' ? isLoggedRead('GET', path) : !isNotLogged(method, path)
}
