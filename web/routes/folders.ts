import { randomBytes } from 'node:crypto'
import { createReadStream, lstatSync } from 'node:fs'
import { mkdir, rm, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { Hono } from 'hono'
import { InvalidParametersError, NotFoundError } from '../../common/index.ts'
import { createAtomically } from '../../system/disk/index.ts'
import type { TemporaryFolder, Upload } from '../api-types.ts'
import { sendDownload } from '../downloads.ts'
import { bodyChunks, type Env } from '../http.ts'

const MAX_UPLOAD_BYTES = 16 * 2 ** 30

/** Returns the routes for the temporary folders that hold uploads and results. @param root - returns the folder to create them in */
export function folderRoutes(root: () => Promise<string>): Hono<Env> {
  const folders = new Map<string, string>()
  const folderOf = (id: string): string => {
    const folder = folders.get(id)
    if (folder === undefined) throw new NotFoundError(`there is no folder '${id.slice(0, 100)}'; create one with POST /v1/folders`)
    return folder
  }
  const pathOf = ({ id, name }: { id: string; name: string }): string => {
    if (name.length > 200 || !name.split('/').every(part => /^\w[\w.-]*$/.test(part)))
      throw new InvalidParametersError(
        `'${name.slice(0, 200)}' is not a valid file name; use letters, digits, dots, dashes and underscores`
      )
    return join(folderOf(id), name)
  }
  const app = new Hono<Env>()
  app.post('/folders', async c => {
    const id = randomBytes(8).toString('hex')
    const path = join(await root(), id)
    await mkdir(path)
    folders.set(id, path)
    return c.json({ id, path } satisfies TemporaryFolder)
  })
  app.delete('/folders/:id', async c => {
    const id = c.req.param('id')
    await rm(folderOf(id), { recursive: true, force: true })
    folders.delete(id)
    return c.json({})
  })
  app.put('/folders/:id/:name', async c => {
    const path = pathOf(c.req.param())
    const receive = async (temporary: string) => {
      await writeFile(temporary, bodyChunks(c, MAX_UPLOAD_BYTES))
      await mkdir(dirname(path), { recursive: true })
    }
    await createAtomically(path, receive, join(await root(), `${randomBytes(8).toString('hex')}.part`))
    return c.json({ path, bytes: lstatSync(path).size } satisfies Upload)
  })
  app.get('/folders/:id/:name', c => {
    const { id, name } = c.req.param()
    const path = pathOf({ id, name })
    const file = lstatSync(path, { throwIfNoEntry: false })
    if (!file?.isFile()) throw new NotFoundError(`folder ${id} has no file '${name}'`)
    const version = `${file.ino} ${file.size} ${file.mtimeMs}`
    return sendDownload(c, { name, bytes: file.size, version, read: start => createReadStream(path, { start }) })
  })
  return app
}
