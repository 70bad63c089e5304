// Completes the local copy of a Caffe net, solver or solver state that has been downloaded from a server.
import { existsSync } from 'node:fs'
import { readFile, writeFile } from 'node:fs/promises'
import { basename, dirname, isAbsolute, join } from 'node:path'
import { contains, decodeText, InvalidParametersError, NotFoundError } from '../../common/index.ts'
import { isRemote, joinLocation, splitUrl } from '../../datasets/locations.ts'
import { caffeData, isSolver, parseSolver, readSolverState } from '../../models/index.ts'
import { MAX_PROTOTXT_BYTES, MAX_SEARCH_DEPTH, MAX_WEIGHTS_BYTES, readBytes, readCaffe } from './caffe-files.ts'
import { meanFiles } from './caffe-mean.ts'
import { locationOf } from './caffe-sources.ts'

export interface CaffeServer {
  /** Whether to look for the sources of the data layers too. */
  withSources: boolean
  warn(message: string): void
  /** Returns false if there is no file at `url`. */
  download(url: string, path: string): Promise<boolean>
  /** @throws NotFoundError if there is no file or folder at `url` */
  list(url: string): Promise<unknown>
}

/**
 * Downloads the nets, weights and mean files that a file names, to where the readers of its copy will search for them. Data stays on the
 * server, so the copies of the nets get its URLs. A name that exists on this machine is left alone, and the readers report a missing one.
 *
 * @param path - the copy of the file at `url`, which is alone in its folder
 */
export async function downloadCaffeFiles(path: string, url: string, server: CaffeServer): Promise<void> {
  /** The name in the Caffe files for which each copy stands. */
  const copies = new Map([[path, basename(path)]])
  const download = async (name: string): Promise<string[]> => {
    const own = join(dirname(path), name)
    const copy = !isAbsolute(name) && contains(dirname(path), own) ? own : join(dirname(path), basename(name))
    const other = copies.get(copy)
    if (other === name) return []
    if (other !== undefined) throw new InvalidParametersError(`${url}: '${name}' and '${other}' have the same file name; rename one`)
    copies.set(copy, name)
    return (await search(name, url, server, candidate => server.download(candidate, copy))) === undefined ? [] : [copy]
  }
  if (path.endsWith('.solverstate')) {
    const { learnedNet } = readSolverState(await readBytes(path, MAX_WEIGHTS_BYTES), path)
    if (learnedNet !== '') await download(learnedNet)
    return
  }
  const text = decodeText(await readBytes(path, MAX_PROTOTXT_BYTES))
  const solver = isSolver(text) ? parseSolver(text, path) : undefined
  const texts = [path]
  for (const net of [solver?.train, solver?.test]) if (net !== undefined && 'file' in net) texts.push(...(await download(net.file)))
  const files = await readCaffe(path)
  for (const name of [...(solver?.weights ?? []), ...meanFiles(files)]) await download(name)
  if (!server.withSources) return
  const phases = [caffeData(files.net, 'TRAIN', solver?.trainState), caffeData(files.testNet ?? files.net, 'TEST', solver?.testState)]
  const names = phases.flatMap(({ source, images }) => [source ?? '', images?.root ?? ''])
  for (const name of new Set(names)) {
    if (name === '' || isRemote(locationOf(name))) continue
    const found = await search(name, url, server, candidate => server.list(candidate).then(() => true))
    if (found !== undefined) for (const copy of texts) await replaceSource(copy, name, found)
  }
}

/** Returns the first URL for `name` that `exists`. It searches the server as `find` searches a disk. */
async function search(
  name: string,
  from: string,
  { warn }: CaffeServer,
  exists: (url: string) => Promise<boolean>
): Promise<string | undefined> {
  const location = locationOf(name)
  if (isRemote(location)) return (await exists(location)) ? location : undefined
  if (existsSync(location)) {
    warn(`${from} names '${name}', which exists on this machine, so that is used and the server is not searched`)
    return undefined
  }
  const candidates = isAbsolute(location)
    ? [splitUrl(from).origin + location]
    : Array.from({ length: MAX_SEARCH_DEPTH }, (_, up) => joinLocation(from, '../'.repeat(up + 1) + location))
  let refusal: unknown
  for (const candidate of new Set([...candidates, joinLocation(from, `../${basename(location)}`)])) {
    try {
      if (await exists(candidate)) return candidate
    } catch (error) {
      // A folder above the solver may be closed to the user, which matters only if the file is nowhere else.
      if (error instanceof NotFoundError) continue
      if (!(error instanceof InvalidParametersError)) throw error
      refusal ??= error
    }
  }
  if (refusal !== undefined) throw refusal
  return undefined
}

async function replaceSource(path: string, name: string, url: string): Promise<void> {
  const text = decodeText(await readFile(path))
  const source = /\b((?:source|root_folder)\s*:\s*)(["'])(.*?)\2/g
  await writeFile(
    path,
    text.replace(source, (whole, field, _quote, value) => (value === name ? field + JSON.stringify(url) : whole))
  )
}
