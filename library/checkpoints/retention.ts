import { existsSync, rmSync } from 'node:fs'
import { readdir, readFile, rm, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { z } from 'zod'
import { bytes as formatBytes } from '../../common/text/index.ts'
import { CHECKPOINT_NAME, checkpointFiles, checkpointOf, historyOf, keptNames, MANIFEST_FILE } from '../../jobs/records.ts'
import { flush, freeBytesOf, isTemporary } from '../../system/disk/index.ts'
import { lineageIn } from './branch.ts'
import { jobOf } from './newest.ts'
import { isHeld } from './readers.ts'
import { planRetention, type RetentionFlags, type StoredCheckpoint } from './retention-core.ts'

/** The disk keeps room for this many checkpoints: the next one, the copies of a node on the same disk, and the job's results. */
const RESERVED_CHECKPOINTS = 6

const flag = z.number().positive().optional()
const manifestSchema = z.object({
  step: z.int(),
  epoch: z.int(),
  position: z.number(),
  timed: z.boolean().optional(),
  bestStep: z.int().optional(),
  spec: z.object({ keepCheckpoints: flag, checkpointEvery: flag, checkpointInterval: flag, ownResults: z.literal(true).optional() })
})

interface OwnCheckpoint extends StoredCheckpoint {
  epoch: number
  position: number
  flags: RetentionFlags
  files: { name: string; history: ReturnType<typeof historyOf> }[]
}

/** Deletes the checkpoints that a run folder does not keep. It touches only complete checkpoints that one job has written. */
export class CheckpointRetention {
  readonly #run: string
  readonly job: string
  /** Each manifest is read once. The checkpoint of another job is undefined. */
  readonly #known = new Map<string, OwnCheckpoint | undefined>()
  #hasWarned = false

  constructor(run: string, job: string) {
    this.#run = run
    this.job = job
  }

  /** Call it when a file of the job has been downloaded, because a job can write the checkpoint of a step twice. */
  changed(file: string): void {
    this.#known.delete(checkpointOf(file) ?? '')
  }

  async apply(warn?: (message: string) => void): Promise<void> {
    const checkpoints = await this.list()
    if (checkpoints.length < 2) return
    const { flags, bytes } = checkpoints.at(-1)!
    const missingBytes = RESERVED_CHECKPOINTS * bytes - ((await freeBytesOf(this.#run)) ?? Number.POSITIVE_INFINITY)
    const forkStep = (await lineageIn(this.#run, this.job)).at(-1)?.step
    const held = new Set<string>()
    const plan = () => planRetention({ checkpoints, flags, forkStep, missingBytes, held })
    if (Object.values(plan()).flat().length === 0) return

    // The files of the newer checkpoints are on disk, but the entries of their folders may not be.
    await flush(this.#pathOf(''))
    for (const { name } of checkpoints) if (isHeld(this.#pathOf(name))) held.add(name)
    const { expired, thinned } = plan()
    const folders = [...expired, ...thinned].map(({ name }) => this.#pathOf(name))
    // A folder without its manifest is no checkpoint, so nobody starts to read what is half deleted.
    for (const folder of folders) rmSync(join(folder, MANIFEST_FILE), { force: true })
    for (const folder of folders) await rm(folder, { recursive: true, force: true })
    if (thinned.length === 0 || this.#hasWarned) return
    this.#hasWarned = true
    warn?.(
      `the disk of ${this.#run} is nearly full, so the job thins out its earlier checkpoints of ${formatBytes(bytes)} each; ` +
        'make room to keep the rest, or choose their number with --keep-checkpoints'
    )
  }

  /** Returns the job's complete checkpoints in the order of their steps. */
  async list(): Promise<OwnCheckpoint[]> {
    const names = existsSync(this.#pathOf('')) ? (await readdir(this.#pathOf(''))).filter(name => CHECKPOINT_NAME.test(name)) : []
    const present = new Set(names)
    for (const name of this.#known.keys()) if (!present.has(name)) this.#known.delete(name)
    for (const name of names) {
      if (!this.#known.has(name) && existsSync(this.#pathOf(name, MANIFEST_FILE))) this.#known.set(name, await this.#read(name))
    }
    const own = names.sort().flatMap(name => this.#known.get(name) ?? [])
    const kept = new Set(keptNames(own.flatMap(({ files }) => files)).map(checkpointOf))
    return own.map(checkpoint => ({ ...checkpoint, isAbandoned: !kept.has(checkpoint.name) }))
  }

  async #read(name: string): Promise<OwnCheckpoint | undefined> {
    const text = await readFile(this.#pathOf(name, MANIFEST_FILE), 'utf8')
    const manifest = jobOf(text) === this.job ? manifestSchema.safeParse(JSON.parse(text)).data : undefined
    const names = (await readdir(this.#pathOf(name))).filter(file => !isTemporary(file)).map(file => `checkpoints/${name}/${file}`)
    // A node can list a manifest before its state has arrived.
    if (manifest === undefined || !checkpointFiles(name, names).every(file => names.includes(file))) return undefined
    let bytes = 0
    for (const file of names) bytes += (await stat(join(this.#run, file))).size
    const files = names.map(file => ({ name: file, history: file.endsWith(MANIFEST_FILE) ? historyOf(text) : undefined }))
    const { timed = false, spec, ...fields } = manifest
    return { ...fields, name, bytes, isTimed: timed, flags: spec, files }
  }

  #pathOf(checkpoint: string, file = ''): string {
    return join(this.#run, 'checkpoints', checkpoint, file)
  }
}
