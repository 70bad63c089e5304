import { Hono } from 'hono'
import { dashboardAssets } from '../dashboard/assets.ts'
import type { Env } from '../http.ts'

/** Returns the routes of the dashboard's own files. They contain no data of the user, so they need no token. */
export function assetRoutes(): Hono<Env> {
  return new Hono<Env>().on('GET', ['/', '/:file{[\\w-]+\\.\\w+}'], async (c, next) => {
    const asset = (await dashboardAssets()).get(c.req.path)
    return asset === undefined ? await next() : c.body(asset.body, 200, { 'content-type': asset.type })
  })
}
