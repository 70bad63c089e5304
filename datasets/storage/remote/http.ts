import type { IncomingMessage } from 'node:http'
import type { Readable } from 'node:stream'
import { InvalidParametersError, MalformedError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import { credentialAdvice } from '../credentials.ts'
import { type Glob, isHidden } from '../glob.ts'
import { decodePart, joinLocation, splitUrl } from '../location.ts'
import { changedError } from '../ranges.ts'
import type { DataRoots } from '../roots.ts'
import type { FileEntry } from '../types.ts'
import { get, parseUrl, textOf } from './request.ts'
import { TransientError } from './retry.ts'
import { bareEtag, type Call, chunksOf, type FileInfo, type FolderContents, isTransient, type ObjectStore } from './store.ts'

/** The deepest folder that is listed. It ends the walk through a server's link loop. */
const MAX_DEPTH = 16
const MAX_REMEMBERED_REDIRECTS = 4096

/** Reads from web servers. It uses only GET, because many servers and most signed redirects do not support HEAD. */
export class HttpStore implements ObjectStore {
  private readonly roots: DataRoots
  private readonly authorizations = readCredentials(process.env.GRADMESH_HTTP_CREDENTIALS ?? '')
  /** Where each file's URL last led. Model hubs limit the requests to that URL, but not those to the address that it redirects to. */
  private readonly targets = new Map<string, URL>()

  constructor(roots: DataRoots) {
    this.roots = roots
  }

  stat(url: string, { attempt, signal }: Call): Promise<FileInfo | undefined> {
    return attempt(url, async () => {
      const { response, isFolder } = await this.request(url, { range: 'bytes=0-0' }, signal)
      const { statusCode, headers } = response
      if (isFolder || isMissing(response)) return void response.destroy()
      const modified = Date.parse(headers['last-modified'] ?? '')
      const version = { ...bareEtag(headers.etag), ...(Number.isNaN(modified) ? {} : { modified }) }
      if (statusCode === 416 || statusCode === 206) response.resume()
      // Only an empty file has no first byte.
      if (statusCode === 416) return { size: 0 }
      const total = statusCode === 206 ? contentRange(response)?.total : undefined
      if (total !== undefined) return { size: total, ...version }
      const whole = statusCode === 206 ? (await this.request(url, {}, signal)).response : response
      if (whole.statusCode !== 200) throw statusError(whole, url)
      return { size: await sizeOf(whole), ...version }
    })
  }

  /** Lists a folder through the links of its index page, as nginx, Apache and Python's `http.server` generate it. */
  async walk(url: string, glob: Glob | undefined, call: Call): Promise<FolderContents | undefined> {
    const contents: FolderContents = { files: [], folders: [] }
    const visit = async (prefix: string): Promise<boolean> => {
      const children = await this.links(joinLocation(url, `${prefix}./`), call)
      if (children.length > 0 && prefix.split('/').length > MAX_DEPTH)
        throw new InvalidParametersError(`'${printable(url)}' has folders more than ${MAX_DEPTH} levels deep; remove its link loop`)
      await Promise.all(
        children.map(async child => {
          const name = prefix + child.replace(/\/$/, '')
          if (child.endsWith('/')) {
            if (!(glob?.reaches(name) ?? true)) return
            contents.folders.push(name)
            await visit(`${name}/`)
          } else if (glob?.matches(name) ?? true) {
            // A dead link is listed like a broken symbolic link, so that a format can report it.
            contents.files.push({ name, ...((await this.stat(joinLocation(url, name), call)) ?? { size: 0 }) })
          }
        })
      )
      return children.length > 0
    }
    return (await visit('')) ? contents : undefined
  }

  async get(file: FileEntry, offset: number, length: number, signal: AbortSignal): Promise<Readable | undefined> {
    const isWhole = length === file.size
    const headers: Record<string, string> = isWhole ? {} : { range: `bytes=${offset}-${offset + length - 1}` }
    // A weak ETag never satisfies If-Match, so it is only compared below.
    if (file.etag !== undefined && !file.etag.startsWith('W/')) headers['if-match'] = `"${file.etag}"`
    const isAnswer = (reply: IncomingMessage) =>
      reply.statusCode === 200 ? isWhole : reply.statusCode === 206 && contentRange(reply)?.start === offset
    const target = this.targets.get(file.url)
    if (target !== undefined) {
      // After any failure, such as an expired signature, the file's own URL is asked, and its reply decides.
      const reply = (await this.request(file.url, headers, signal, target).catch(() => undefined))?.response
      if (reply && isAnswer(reply) && !hasChanged(reply, file)) return reply
      if (reply?.statusCode === 429) throw statusError(reply, file.url)
      reply?.destroy()
      if (this.targets.get(file.url) === target) this.targets.delete(file.url)
    }
    const { response } = await this.request(file.url, headers, signal)
    const { statusCode } = response
    if (isMissing(response) || statusCode === 412 || statusCode === 416 || hasChanged(response, file)) {
      response.destroy()
      throw changedError(file)
    }
    if (statusCode !== 200 && statusCode !== 206) throw statusError(response, file.url)
    if (isAnswer(response)) return response
    response.destroy()
    if (statusCode === 200) return undefined
    throw new MalformedError(`${file.displayName}: the server sent another range than the one at offset ${offset}; check the server`)
  }

  private links(folder: string, { attempt, signal }: Call): Promise<string[]> {
    return attempt(folder, async () => {
      const { response, url } = await this.request(folder, {}, signal)
      // Servers answer with 403 if their index pages are turned off.
      if (!isMissing(response) && response.statusCode !== 403 && response.statusCode !== 200) throw statusError(response, folder)
      if (response.statusCode !== 200 || !response.headers['content-type']?.includes('html')) {
        response.destroy()
        return []
      }
      const names = new Set<string>()
      for (const [, double, single] of (await textOf(response, folder)).matchAll(/<a\s[^>]*?href=(?:"([^"]*)"|'([^']*)')/gi)) {
        const link = URL.parse((double ?? single ?? '').replaceAll('&amp;', '&'), url.href)
        if (link?.origin !== url.origin || link.search !== '' || !link.pathname.startsWith(url.pathname)) continue
        const name = decodePart(link.pathname.slice(url.pathname.length))
        if (/^[^/]+\/?$/.test(name) && !isHidden(name.replace(/\/$/, ''))) names.add(name)
      }
      return [...names]
    })
  }

  /** @param first - the address to ask, if it is known where `text` redirects to */
  private async request(
    text: string,
    headers: Record<string, string>,
    signal: AbortSignal,
    first = parseUrl(text)
  ): Promise<{ response: IncomingMessage; url: URL; isFolder: boolean }> {
    const headersFor = (url: URL): Record<string, string> => {
      if (!this.roots.allowsUrl(url.origin + url.pathname))
        throw new InvalidParametersError(
          `'${printable(text)}' redirects to an address outside this node's data roots; start the node with --data-root ${url.origin}/`
        )
      const authorization = this.authorizations.get(url.origin)
      return authorization === undefined ? headers : { ...headers, authorization }
    }
    const { response, url } = await get(first, headersFor, signal)
    if (url !== first && response.statusCode === 206) {
      if (this.targets.size >= MAX_REMEMBERED_REDIRECTS) this.targets.delete(this.targets.keys().next().value!)
      this.targets.set(text, url)
    }
    const isFolder = url.pathname.endsWith('/') && splitUrl(text).query === '' && url.search === ''
    return { response, url, isFolder }
  }
}

/** Parses `ORIGIN=TOKEN` and `ORIGIN=USER:PASSWORD` entries into the Authorization header for each origin. */
function readCredentials(text: string): Map<string, string> {
  const entries = text.split(/\s+/).filter(entry => entry !== '')
  return new Map(
    entries.map((entry, index) => {
      const [, origin = '', secret = ''] = /^(https?:\/\/[^=/@]+)\/?=(.+)$/i.exec(entry) ?? []
      if (!URL.canParse(origin))
        throw new InvalidParametersError(
          `entry ${index + 1} of GRADMESH_HTTP_CREDENTIALS is invalid; write https://HOST=TOKEN or https://HOST=USER:PASSWORD`
        )
      return [new URL(origin).origin, secret.includes(':') ? `Basic ${Buffer.from(secret).toString('base64')}` : `Bearer ${secret}`]
    })
  )
}

function isMissing({ statusCode }: IncomingMessage): boolean {
  return statusCode === 404 || statusCode === 410
}

function contentRange({ headers }: IncomingMessage): { start: number; total: number | undefined } | undefined {
  const [, start, total] = /^bytes (\d+)-\d+\/(?:(\d+)|\*)$/.exec(headers['content-range'] ?? '') ?? []
  return start === undefined ? undefined : { start: Number(start), total: total === undefined ? undefined : Number(total) }
}

/** Compares a successful response with the listing, because many servers ignore If-Match. */
function hasChanged(response: IncomingMessage, file: FileEntry): boolean {
  const { statusCode, headers } = response
  if (statusCode !== 200 && statusCode !== 206) return false
  const size = statusCode === 206 ? contentRange(response)?.total : headers['content-length']
  if (size !== undefined && Number(size) !== file.size) return true
  if (file.etag !== undefined && headers.etag !== undefined) return bareEtag(headers.etag).etag !== file.etag
  const modified = Date.parse(headers['last-modified'] ?? '')
  return file.modified !== undefined && !Number.isNaN(modified) && modified !== file.modified
}

async function sizeOf(response: IncomingMessage): Promise<number> {
  const announced = response.headers['content-length']
  if (announced !== undefined) {
    response.destroy()
    return Number(announced)
  }
  let size = 0
  for await (const chunk of chunksOf(response)) size += chunk.length
  return size
}

function statusError(response: IncomingMessage, url: string): Error {
  const status = response.statusCode ?? 0
  response.destroy()
  if (isTransient(status)) return new TransientError(`HTTP status ${status}`, response.headers)
  const advice = status === 401 || status === 403 ? `if it needs a login, ${credentialAdvice('http')}` : 'check the URL'
  return new InvalidParametersError(`the server refuses '${printable(url)}' with HTTP status ${status}; ${advice}`)
}
