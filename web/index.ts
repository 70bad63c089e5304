/**
 * @packageDocumentation
 *
 * The HTTP API and the dashboard. docs/reference/http-api.md lists the routes.
 *
 * @example
 * const server = await serveHttp(node)
 * console.log(server.dashboard)
 */
export { type ActorTokenOptions, createActorToken } from './actor-tokens.ts'
export type * from './api-types.ts'
export type { TlsOptions } from './certificate.ts'
export { type Connection, type ConnectOptions, connect } from './client/connect.ts'
export { join } from './join.ts'
export type { HttpOptions } from './listen.ts'
export { type HttpServer, serveHttp, serveRuns } from './server.ts'
