import { basename, isAbsolute, resolve } from 'node:path'
import { InvalidParametersError, NotFoundError } from '../../common/index.ts'
import { bytes, count } from '../../common/text/index.ts'
import {
  checkSparesProject,
  displayName,
  explainUnreadable,
  listShared,
  outermost,
  parseSnapshot,
  refsOf,
  type ShareSpec,
  shareFlags,
  writePlaces
} from '../../files/sharing/index.ts'
import type { AgentContext } from '../agent/local-job.ts'
import { nodesSupporting } from '../compatibility.ts'
import { uploadFolderOf } from '../files/upload-folder.ts'
import type { Submission } from '../kind.ts'
import type { SharedPath } from '../records.ts'
import type { ContentStore } from '../store/content-store.ts'
import type { Caller, SharingProgress } from '../types.ts'
import type { Copies } from './copies.ts'
import type { Copy } from './copy.ts'
import { importPath } from './import.ts'
import { inspect } from './inspect.ts'
import { receiveManifest } from './receive.ts'

export interface SharingSettings {
  /** The folders outside which the node shares nothing but uploads. @default no limit */
  dataRoots?: string[] | undefined
  /** Whether the node is a mesh of its own that ends with its command. Its scripts read the user's files where they are. */
  isEmbedded?: boolean
}

type SubmitterInit = AgentContext & SharingSettings & { copies: Copies; store: ContentStore }

/** Takes in what the jobs that are submitted on this node share. No other node ever reads a path that a job names. */
export class ShareSubmitter {
  readonly progress = new Set<SharingProgress>()
  readonly #init: SubmitterInit
  /** The copies of the jobs that have no record yet, by the folders of those jobs. */
  readonly #held = new Map<string, Copy[]>()

  constructor(init: SubmitterInit) {
    this.#init = init
  }

  /**
   * Returns what a job's record says about its shared files, if the job needs copies of them. Call {@link release} afterwards.
   *
   * @throws InvalidParametersError or TooLargeError
   */
  async prepare(spec: ShareSpec & { project?: string }, submission: Submission, caller: Caller): Promise<SharedPath[] | undefined> {
    const { copies, isEmbedded } = this.#init
    const { share = [], shareOf, project } = spec
    const { folder } = submission
    const relative = share.find(path => !isAbsolute(path))
    if (relative !== undefined) throw new InvalidParametersError(`--share ${relative}: a specification must have the absolute path`)
    const sources = outermost(share.map(path => resolve(path)))
    checkSparesProject(sources, project)
    if (isEmbedded && shareOf === undefined) {
      await writePlaces(
        folder,
        sources.map(path => ({ path, local: path, ...hubRefs(path) }))
      )
      return undefined
    }
    await copies.loaded
    const shared: SharedPath[] = []
    const held: Copy[] = []
    this.#held.set(folder, held)
    const paths = shareOf === undefined ? this.#import(sources, submission, caller) : this.#inherit(shareOf, share, submission, caller)
    for await (const path of paths) {
      const copy = copies.find(path)!
      copy.users++
      held.push(copy)
      shared.push(path)
    }
    await placeCopies(copies, folder, shared)
    return shared
  }

  /** Ends the submission of the job with this folder. From then on only its record keeps its copies. */
  release(folder: string): void {
    for (const copy of this.#held.get(folder) ?? []) copy.users--
    this.#held.delete(folder)
  }

  async *#import(sources: string[], submission: Submission, { name: owner }: Caller): AsyncGenerator<SharedPath> {
    const { copies, dataRoots } = this.#init
    const { folder, warnings, confined } = submission
    const signal = this.#signalOf(submission)
    const upload = uploadFolderOf(folder)
    const roots = dataRoots !== undefined || confined ? [...(dataRoots ?? []), upload] : undefined
    const check = (copy: Copy) => inspect(copies, copy, folder, warning => warnings.push(warning))
    for (const source of sources) {
      const path = source.startsWith(`${upload}/`) ? source.slice(upload.length) : source
      const progress: SharingProgress = { path, stage: 'listing', bytes: 0, totalBytes: 0 }
      this.progress.add(progress)
      try {
        const listing = await listShared(source, { roots, signal })
        if (listing.warning !== undefined) warnings.push(listing.warning)
        const shared = await importPath(this.#init, { path, source, listing, owner, progress, check, signal }).catch(explainUnreadable)
        yield { ...shared, ...hubRefs(source) }
      } finally {
        this.progress.delete(progress)
      }
    }
  }

  /** A run folder may come from somebody else, so it cannot share this node's files. It can only name a job that has shared some. */
  async *#inherit(id: string, share: string[], submission: Submission, caller: Caller): AsyncGenerator<SharedPath> {
    const { jobs, copies, store, mesh } = this.#init
    const gone = new InvalidParametersError(
      `the mesh does not have the files that you shared with job ${id}; pass${shareFlags(share)} again`
    )
    const earlier = jobs.get(id)?.record
    if (earlier?.shared === undefined || (earlier.owner !== caller.name && caller.role !== 'admin')) throw gone
    const holders = () => nodesSupporting(mesh, earlier.requires)
    const reception = { store, holders, isBackground: () => false, signal: this.#signalOf(submission) }
    for (const shared of earlier.shared) {
      await copies
        .use(shared, caller.name, copy => receiveManifest(copy, reception))
        .catch(error => {
          throw error instanceof NotFoundError ? gone : error
        })
      yield shared
    }
  }

  #signalOf({ signal }: Submission): AbortSignal {
    return signal === undefined ? this.#init.stopping : AbortSignal.any([signal, this.#init.stopping])
  }
}

/** Tells the workers of the job with this folder where its copies are. */
export async function placeCopies(copies: Copies, folder: string, shared: readonly SharedPath[]): Promise<void> {
  await writePlaces(
    folder,
    shared.map(path => ({ ...path, local: copies.find(path)!.tree.pathOf(basename(path.path)) }))
  )
}

/** Returns the line that tells the user what is shared. */
export function describeShared({ path, files, bytes: size }: SharedPath): string {
  const snapshot = parseSnapshot(path)
  const source = snapshot === undefined ? path : `${snapshot.name} at revision ${snapshot.commit.slice(0, 7)}`
  return `shared: ${count(files)} ${files === 1 ? 'file' : 'files'} (${bytes(size)}) from ${source}`
}

/** Returns warnings about the paths that have other files than they had for the job that is resumed. */
export function changesSince(earlier: readonly SharedPath[], shared: readonly SharedPath[]): string[] {
  const hasChanged = ({ path, manifest }: SharedPath) =>
    earlier.some(before => displayName(before.path) === displayName(path) && before.manifest.cid !== manifest.cid)
  return shared
    .filter(hasChanged)
    .map(({ path }) => `${displayName(path)} has changed since the run began, which continues on the new files`)
}

function hubRefs(path: string): Pick<SharedPath, 'refs'> {
  const snapshot = parseSnapshot(path)
  return snapshot === undefined ? {} : { refs: refsOf(snapshot) }
}
