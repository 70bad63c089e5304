/** Tells a job's workers where its shared files are on this node. */
import { existsSync } from 'node:fs'
import { mkdir, readdir, symlink, writeFile } from 'node:fs/promises'
import { basename, dirname, join, resolve } from 'node:path'
import { contains } from '../../common/index.ts'
import { createFolderAtomically, writeAtomically } from '../../system/disk/index.ts'
import { hubCacheOf, parseSnapshot } from './hub.ts'

/** The file in a job's folder from which a worker links the shared paths into the script's working folder. */
const PLACES_FILE = 'shared.json'
/** The Hugging Face cache of a job that shares a model. */
const HUB_FOLDER = '.hub'

export interface Place {
  /** The absolute path on the submitter's machine. */
  path: string
  /** The file or folder on this node. */
  local: string
  /** For a model of the Hub: the branches and tags that lead to its revision. */
  refs?: string[] | undefined
}

/** @param folder - the job's folder */
export async function writePlaces(folder: string, places: readonly Place[]): Promise<void> {
  await mkdir(folder, { recursive: true })
  const hub = join(folder, HUB_FOLDER)
  if (places.some(({ path }) => parseSnapshot(path)) && !existsSync(hub)) await createFolderAtomically(hub, cache => fillHub(cache, places))
  const outer = places.filter(place => !places.some(other => other !== place && contains(other.path, place.path)))
  await writeAtomically(join(folder, PLACES_FILE), JSON.stringify(outer.map(({ path, local }) => ({ path, local }))))
}

/**
 * Returns the variables with which a job's code finds its shared models. Unless it is offline, `from_pretrained` first asks the Hub, which
 * takes minutes without a connection, and may give a later revision than the other nodes have.
 */
export function hubVariables(folder: string): Record<string, string> {
  const cache = join(folder, HUB_FOLDER)
  if (!existsSync(cache)) return {}
  const overriding = ['TRANSFORMERS_CACHE', 'SENTENCE_TRANSFORMERS_HOME'].filter(name => name in process.env)
  return { ...Object.fromEntries(overriding.map(name => [name, cache])), HF_HUB_CACHE: cache, HF_HUB_OFFLINE: '1' }
}

async function fillHub(cache: string, places: readonly Place[]): Promise<void> {
  for (const { path, local, refs = [] } of places) {
    const snapshot = parseSnapshot(path)
    if (snapshot === undefined) continue
    const repository = join(cache, basename(snapshot.repository))
    await mkdir(join(repository, 'snapshots'), { recursive: true })
    await symlink(local, join(repository, 'snapshots', snapshot.commit))
    for (const file of refs.map(ref => join(repository, 'refs', ref))) {
      await mkdir(dirname(file), { recursive: true })
      await writeFile(file, snapshot.commit, { flush: true })
    }
  }
  // What the node has in a cache of its own stays readable.
  const own = resolve(hubCacheOf(process.env))
  for (const name of await readdir(own).catch(() => [])) {
    if (name.includes('--') && !existsSync(join(cache, name))) await symlink(join(own, name), join(cache, name))
  }
  // huggingface_hub would move a download from those folders to this cache's `blobs`, and leave a broken relative link in the node's
  // cache. If `blobs` is itself a link, the download stays in its repository.
  await symlink(join(own, 'blobs'), join(cache, 'blobs'))
}
