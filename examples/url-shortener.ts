/**
 * A URL shortener. Links and their visit counts are sharded over 256 fenced actors, and another actor generates the short names. One actor
 * per link would not work: a mesh has room for only a few thousand fenced actors, and each request for an unknown link would create one.
 *
 * `node examples/url-shortener.ts` serves http://127.0.0.1:8080 and prints a GRADMESH_INVITE. Nodes started with it share the same links.
 */
import { createServer } from 'node:http'
import { z } from 'zod'
import { actor, call, join, NotFoundError } from '../index.ts'

const SHARDS = 256
const link = z.object({ url: z.url().max(2000), visits: z.number() })
export const Links = actor('links', {
  state: z.object({ links: z.record(z.string(), link).default({}) }),
  calls: {
    set: call(z.object({ name: z.string(), url: z.url().max(2000) }), ({ state }, { name, url }) => {
      state.links[name] = { url, visits: 0 }
    }),
    visit: ({ state }, name: string) => {
      const found = Object.hasOwn(state.links, name) ? state.links[name] : undefined
      if (found === undefined) throw new NotFoundError(`no link is called ${name}`)
      found.visits++
      return found.url
    },
    visits: ({ state }, name: string) => state.links[name]?.visits ?? 0
  }
})

type Mesh = Pick<Awaited<ReturnType<typeof join>>, 'at'>
const shardOf = (name: string) => [...name].reduce((hash, char) => (hash * 31 + char.charCodeAt(0)) % SHARDS, 0)
export const linksWith = (mesh: Mesh, name: string) => mesh.at(Links, String(shardOf(name)))

/** Generates short names. A retried `idempotent` call may skip a name, but never repeats one. */
export const Names = actor('names', {
  state: z.object({ next: z.number().default(1000) }),
  calls: { next: ({ state }) => (state.next++).toString(36) }
})

export async function shorten(mesh: Mesh, url: string): Promise<string> {
  const name = await mesh.at(Names, 'all').call('next', null, { idempotent: true })
  await linksWith(mesh, name).call('set', { name, url })
  return name
}

async function serve(port: number): Promise<void> {
  const mesh = await join()
  if (mesh.founded) console.log(`GRADMESH_INVITE=${await mesh.invite({ ttl: 86_400_000 })}`)
  for (const type of [Links, Names]) mesh.register(type)
  createServer(async (request, response) => {
    try {
      const { pathname, searchParams } = new URL(request.url ?? '/', 'http://localhost')
      const [url, name] = [searchParams.get('url'), pathname.slice(1)]
      if (pathname === '/' && url !== null) response.end(`/${await shorten(mesh, url)}\n`)
      else response.writeHead(302, { location: await linksWith(mesh, name).call('visit', name) }).end()
    } catch (error) {
      response.writeHead(error instanceof NotFoundError ? 404 : 400).end(`${(error as Error).message}\n`)
    }
  }).listen(port, '127.0.0.1', () => console.log(`curl 'http://127.0.0.1:${port}/?url=https://example.com'`))
}

if (import.meta.main) await serve(8080)
