import { createHash, randomUUID } from 'node:crypto'
import { createReadStream } from 'node:fs'
import path from 'node:path'
import type { Readable } from 'node:stream'
import { z } from 'zod'
import { InvalidParametersError, NotFoundError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import { type Glob, isHidden } from '../glob.ts'
import { joinLocation, splitUrl } from '../location.ts'
import { changedError } from '../ranges.ts'
import type { FileEntry } from '../types.ts'
import { HdfsClient } from './hdfs/client.ts'
import { clusterOf } from './hdfs/cluster.ts'
import { notWebHdfsError, parseJson, UnsupportedError } from './hdfs/refusal.ts'
import { TransientError } from './retry.ts'
import type { Call, FileInfo, FolderContents, ObjectStore } from './store.ts'

/** How long a file counts as unchanged after its status was checked. WebHDFS has no conditional reads. */
const RECHECK_INTERVAL_MS = 10_000
const MAX_CHECKED_FILES = 4096
/** How long a failed upload may take to delete its temporary file. */
const CLEAN_UP_TIMEOUT_MS = 2000

const statusSchema = z.object({ pathSuffix: z.string(), type: z.string(), length: z.int().nonnegative(), modificationTime: z.number() })
const statusesSchema = z.object({ FileStatuses: z.object({ FileStatus: z.array(statusSchema) }) })
const fileSchema = z.object({ FileStatus: statusSchema })
const batchSchema = z.object({ DirectoryListing: z.object({ partialListing: statusesSchema, remainingEntries: z.number() }) })
type Status = z.infer<typeof statusSchema>

/** Speaks the WebHDFS REST API, which Hadoop's NameNode and HttpFS both serve. It is used for `hdfs://` too. */
export class WebHdfsStore implements ObjectStore {
  /** The clients by the origin of their URLs. */
  private readonly clients = new Map<string, HdfsClient>()
  /** With this, a later upload of the same file replaces the temporary file that a failed one could not delete. */
  private readonly session = randomUUID()
  private readonly checked = new Map<string, number>()

  async stat(url: string, { attempt, signal }: Call): Promise<FileInfo | undefined> {
    const status = await attempt(url, () => this.status(url, signal))
    return status?.type === 'FILE' ? infoOf(status) : undefined
  }

  async walk(url: string, glob: Glob | undefined, call: Call): Promise<FolderContents | undefined> {
    if ((await call.attempt(url, () => this.status(url, call.signal)))?.type !== 'DIRECTORY') return undefined
    const contents: FolderContents = { files: [], folders: [] }
    const visit = async (prefix: string): Promise<void> => {
      const folders: string[] = []
      for (const status of await this.children(joinLocation(url, prefix), call)) {
        const name = prefix + status.pathSuffix
        if (isHidden(status.pathSuffix)) continue
        if (status.type !== 'DIRECTORY') contents.files.push({ name, ...infoOf(status) })
        else if (glob?.reaches(name) ?? true) folders.push(name)
      }
      for (const name of folders) contents.folders.push(name)
      await Promise.all(folders.map(name => visit(`${name}/`)))
    }
    await visit('')
    return contents
  }

  async get(file: FileEntry, offset: number, length: number, signal: AbortSignal): Promise<Readable> {
    const version = `${file.size} ${file.modified} ${file.url}`
    if (performance.now() >= (this.checked.get(version) ?? 0)) {
      const status = await this.status(file.url, signal)
      if (status?.length !== file.size || status.modificationTime !== file.modified) throw changedError(file)
      if (this.checked.size >= MAX_CHECKED_FILES) this.checked.clear()
      this.checked.set(version, performance.now() + RECHECK_INTERVAL_MS)
    }
    const parameters = { op: 'OPEN', offset: `${offset}`, length: `${length}` }
    try {
      return await this.clientOf(file.url).transfer({ method: 'GET', url: file.url, parameters, signal })
    } catch (error) {
      throw error instanceof NotFoundError ? changedError(file) : error
    }
  }

  /** HDFS shows a file while it is being written, so the file gets its name only when it is complete. */
  async put(url: string, file: string, size: number, { attempt, signal }: Call): Promise<void> {
    const { origin, pathname } = splitUrl(url)
    const folder = origin + path.posix.dirname(pathname)
    const hash = createHash('sha256').update(this.session).update(url)
    const temporary = joinLocation(folder, `.${hash.digest('hex').slice(0, 12)}.part`)
    const client = this.clientOf(url)
    // WebHDFS leaves the umask to its clients. A default ACL of the folder overrides it, for which HDFS needs the mode without it.
    const { umask } = client
    const permissions = (mode: number): Record<string, string> =>
      umask === undefined ? {} : { permission: (mode & ~umask).toString(8), unmaskedpermission: mode.toString(8) }
    const content = { size, open: () => (size === 0 ? undefined : createReadStream(file, { end: size - 1 })) }
    const rename = async (): Promise<boolean> => {
      const parameters = { op: 'RENAME', destination: pathname, renameoptions: 'OVERWRITE' }
      return !/"boolean"\s*:\s*false/.test(await client.text({ method: 'PUT', url: temporary, parameters, signal }))
    }
    const remove = (at: string, until: AbortSignal): Promise<string> =>
      client.text({ method: 'DELETE', url: at, parameters: { op: 'DELETE' }, signal: until })
    const store = async (): Promise<void> => {
      // This also finds the active NameNode. A standby would not refuse the next request.
      if ((await this.status(url, signal))?.type === 'DIRECTORY')
        throw new InvalidParametersError(`'${printable(url)}' is a folder; choose another name`)
      if (umask !== undefined)
        await client.text({ method: 'PUT', url: folder, parameters: { op: 'MKDIRS', ...permissions(0o777) }, signal })
      const parameters = { op: 'CREATE', overwrite: 'true', ...permissions(0o666) }
      const created = await client.transfer({ method: 'PUT', url: temporary, parameters, signal }, content)
      created.resume()
      if (await rename()) return
      // HttpFS ignores the option and does not replace a file.
      await remove(url, signal)
      if (!(await rename())) throw new InvalidParametersError(`'${printable(url)}' cannot be replaced; check its permissions`)
    }
    try {
      await attempt(url, () =>
        store().catch(error => {
          // A NameNode may have renamed the file and failed before its reply.
          throw error instanceof NotFoundError ? new TransientError('the uploaded file has disappeared') : error
        })
      )
    } catch (error) {
      // The file may not exist, and the first error is the one to report.
      await remove(temporary, AbortSignal.timeout(CLEAN_UP_TIMEOUT_MS)).catch(() => {})
      if (error instanceof InvalidParametersError) error.message = error.message.replace(printable(temporary), () => printable(url))
      throw error
    }
  }

  private async status(url: string, signal: AbortSignal): Promise<Status | undefined> {
    // HDFS refuses a name with a colon as invalid, and a pair of URLs is first looked up as one name.
    if (splitUrl(url).pathname.includes(':/')) return undefined
    try {
      return (await this.query(url, { op: 'GETFILESTATUS' }, fileSchema, signal)).FileStatus
    } catch (error) {
      if (error instanceof NotFoundError) return undefined
      throw error
    }
  }

  private async children(url: string, { attempt, signal }: Call): Promise<Status[]> {
    const children: Status[] = []
    try {
      for (let remaining = 1; remaining > 0;) {
        const last = children.at(-1)
        const parameters = { op: 'LISTSTATUS_BATCH', ...(last && { startafter: last.pathSuffix }) }
        const { partialListing, remainingEntries } = (await attempt(url, () => this.query(url, parameters, batchSchema, signal)))
          .DirectoryListing
        for (const status of partialListing.FileStatuses.FileStatus) children.push(status)
        remaining = children.at(-1)?.pathSuffix === last?.pathSuffix ? 0 : remainingEntries
      }
      return children
    } catch (error) {
      // Hadoop has paged listings since version 2.8.
      if (!(error instanceof UnsupportedError)) throw error
      return (await attempt(url, () => this.query(url, { op: 'LISTSTATUS' }, statusesSchema, signal))).FileStatuses.FileStatus
    }
  }

  private async query<T>(url: string, parameters: Record<string, string>, schema: z.ZodType<T>, signal: AbortSignal): Promise<T> {
    const reply = schema.safeParse(parseJson(await this.clientOf(url).text({ method: 'GET', url, parameters, signal })))
    if (reply.success) return reply.data
    throw notWebHdfsError(url)
  }

  private clientOf(url: string): HdfsClient {
    const { origin } = splitUrl(url)
    const client = this.clients.get(origin) ?? new HdfsClient(clusterOf(url))
    this.clients.set(origin, client)
    return client
  }
}

function infoOf({ length, modificationTime }: Status): FileInfo {
  return { size: length, modified: modificationTime }
}
