/**
 * @packageDocumentation
 *
 * The HTTP API and the dashboard. docs/http-api.md lists the routes.
 *
 * @example
 * const server = await serveHttp(node)
 * console.log(server.dashboard)
 */
export type * from './api-types.ts'
export type { HttpOptions } from './listen.ts'
export { type HttpServer, serveHttp, serveRuns } from './server.ts'
