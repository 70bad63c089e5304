import { readFile, stat } from 'node:fs/promises'
import { basename, dirname, extname, join, relative, resolve } from 'node:path'
import type { Loader, OnLoadResult, Plugin } from 'esbuild'
import { contains, InvalidParametersError, TooLargeError } from '../../common/index.ts'
import { contentId } from '../content.ts'
import { MAX_BUNDLE_BYTES } from './manifest.ts'
import { type BundledModels, type ModelFiles, modelKey } from './model-files.ts'

const RESOLVE_CALL = /import\.meta\.resolve(?=\(\s*(['"`])\.{1,2}\/[^'"`$\n]*\.onnx\1\s*,?\s*\))/gi
/** In protobuf, an entry of a tensor's `external_data` with the key `location`, up to the length of its value. */
const LOCATION_ENTRY = Buffer.from('\n\x08location\x12')
const EXTERNAL_DATA_TAG = 0x6a

/**
 * Replaces `import.meta.resolve('./net.onnx')` by a key for the actor `Model`, and collects the files. Unlike an import, that expression
 * also runs in plain Node.js, where programs load the module for its types.
 */
export function modelPlugin(): { plugin: Plugin; models(): BundledModels } {
  let models: BundledModels = {}
  const setup: Plugin['setup'] = build => {
    build.onStart(() => {
      models = {}
    })
    build.onLoad({ filter: /\.[cm]?[jt]sx?$/, namespace: 'file' }, ({ path }) => withRequiredModels(path))
    build.onLoad({ filter: /\.onnx$/i }, async ({ path }) => {
      try {
        const files = await readModel(path)
        const id = contentId(Buffer.from(files.map(({ name, content }) => `${contentId(content)} ${name}`).join('\n')))
        models[id] = files
        const watchFiles = files.map(({ name }) => join(dirname(path), name))
        return { contents: `module.exports = ${JSON.stringify(modelKey(id, basename(path)))}`, watchFiles }
      } catch (error) {
        return { errors: [{ text: (error as Error).message }], watchFiles: [path], watchDirs: [dirname(path)] }
      }
    })
  }
  return { plugin: { name: 'models', setup }, models: () => models }
}

/** esbuild follows a `require`, but not one in a comment. The padding keeps the columns of stack traces. */
async function withRequiredModels(path: string): Promise<OnLoadResult | undefined> {
  const source = await readFile(path, 'utf8')
  const contents = source.replace(RESOLVE_CALL, call => 'require'.padEnd(call.length))
  return contents === source ? undefined : { contents, loader: extname(path).replace(/^\.[cm]?/, '') as Loader }
}

async function readModel(path: string): Promise<ModelFiles> {
  const folder = dirname(path)
  let bytes = 0
  const read = async (location: string): Promise<{ name: string; content: Buffer }> => {
    const file = resolve(folder, location)
    const found = contains(folder, file) ? await stat(file).catch(() => undefined) : undefined
    if (!found?.isFile()) throw new InvalidParametersError(`${basename(path)} has its weights in ${location}, which is not in its folder`)
    bytes += found.size
    if (bytes > MAX_BUNDLE_BYTES)
      throw new TooLargeError(`${basename(path)} exceeds the ${MAX_BUNDLE_BYTES / 2 ** 20} MiB of a bundle; serve it with mesh serve`)
    return { name: relative(folder, file), content: await readFile(file) }
  }
  const graph = await read(basename(path))
  const files = [graph]
  for (const location of externalLocations(graph.content)) files.push(await read(location))
  return files
}

/** Finds the entries by their bytes, which also covers the tensors of subgraphs, attributes and functions. */
function externalLocations(graph: Buffer): Set<string> {
  const locations = new Set<string>()
  for (let at = graph.indexOf(LOCATION_ENTRY); at >= 0; at = graph.indexOf(LOCATION_ENTRY, at + 1)) {
    // Each length is a varint of one or two bytes. The model's metadata may have the same key under another tag.
    const tag = graph[at - 2]! < 0x80 ? graph[at - 2] : graph[at - 3]
    if (tag !== EXTERNAL_DATA_TAG) continue
    let start = at + LOCATION_ENTRY.length
    let length = graph[start++]!
    if (length >= 0x80) length = (length & 0x7f) + (graph[start++]! << 7)
    locations.add(graph.toString('utf8', start, start + length))
  }
  return locations
}
