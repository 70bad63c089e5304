import { createHash } from 'node:crypto'
import { mkdir, readdir, readFile, rm, stat } from 'node:fs/promises'
import path from 'node:path'
import { deserialize, serialize } from 'node:v8'
import { writeAtomically } from '../../system/disk/index.ts'
import type { Source } from './find-splits.ts'
import type { DatasetPlan } from './plan.ts'

/** The version of cached plans. It must change whenever a format indexes files differently or an encoding derives other settings. */
const PLAN_VERSION = 7
/** A plan that is derived faster than this is not worth a file. */
const MIN_PLANNING_MS = 1000
const MAX_PLANS = 64

/**
 * Returns the plan from the cache folder if none of the files has changed, and otherwise derives it. The cache only saves time, so a folder
 * that cannot be read or written is not an error.
 *
 * @param request - everything besides the files that the plan depends on
 */
export async function cachedPlan(
  cache: string,
  request: unknown,
  sources: Source[],
  derive: () => Promise<DatasetPlan>
): Promise<DatasetPlan> {
  const hash = createHash('sha256').update(JSON.stringify([PLAN_VERSION, request]))
  const listed = sources.flatMap(source => source.listing.files)
  for (const { url, size, etag, modified } of listed) hash.update(`${url}\0${size}\0${etag}\0${modified}\0`)
  const file = path.join(cache, 'indexes', hash.digest('hex'))
  try {
    return deserialize(await readFile(file)) as DatasetPlan
  } catch {
    // The file is missing or damaged.
  }
  const started = performance.now()
  const plan = await derive()
  // A change in a file outside the listings, such as an image that a list names, or in a file with no version, could not be detected.
  const versioned = new Set(listed.filter(({ etag, modified }) => (etag ?? modified) !== undefined).map(({ url }) => url))
  const detectable = [plan.train, plan.test].every(({ index }) => index.files.every(({ url }) => versioned.has(url)))
  // Decoded images are too large for a plan's file, and have a cache of their own.
  if (detectable && plan.train.preloaded === undefined && performance.now() - started >= MIN_PLANNING_MS) {
    await store(file, plan).catch(() => {
      // The next process derives the plan again.
    })
  }
  return plan
}

async function store(file: string, plan: DatasetPlan): Promise<void> {
  const folder = path.dirname(file)
  await mkdir(folder, { recursive: true, mode: 0o700 })
  await writeAtomically(file, serialize(plan), { flush: 'nothing' })
  const files = await Promise.all(
    (await readdir(folder)).map(async name => ({ name, time: (await stat(path.join(folder, name))).mtimeMs }))
  )
  for (const { name } of files.sort((a, b) => b.time - a.time).slice(MAX_PLANS)) await rm(path.join(folder, name), { force: true })
}
