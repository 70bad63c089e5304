/**
 * The folder in which a script works. It has the project as it was submitted, at the project's own path below a root, so that
 * `../data` has a meaning there. What has not travelled is borrowed from this machine's folders.
 */
import { createReadStream, existsSync, lstatSync, statSync } from 'node:fs'
import { mkdir, readFile, realpath, symlink, unlink, writeFile } from 'node:fs/promises'
import { basename, dirname, isAbsolute, join, relative, resolve } from 'node:path'
import { createFolderAtomically } from '../../system/disk/index.ts'
import { extractArchive, readArchiveIndex, setFolderTimes } from './archive.ts'
import { type BorrowedPath, borrow, childrenOf, lend } from './borrowing.ts'
import { writeCommit } from './commit.ts'
import { type Entry, parentsOf } from './entry.ts'
import { type Journal, journalRecord, noteGiven } from './journal.ts'
import { entryAt } from './listing.ts'
import { isOpaqueFolder } from './never-sent.ts'
import { claimPlace, restingPlaceOf } from './places.ts'
import { deliveredEntries, RECEIPTS_FOLDER, readReceipt } from './receipts.ts'
import { IgnoreRules } from './rules.ts'
import { isRunFolder } from './run-folders.ts'

/** The name of the private folder in a job's folder. */
export const WORK_FOLDER = '.work'
/** The name of `job.output_dir` there, which that of the trainer's device follows. */
export const OUTPUT_FOLDER = '.output-'

/** A file or folder that the user has shared, and its copy on this node. */
interface SharedPath {
  path: string
  local: string
}

export interface PrivateFolderInit {
  /** The job's folder on this node. */
  folder: string
  /** The private folder's name in it. @default WORK_FOLDER */
  name?: string
  /** With it, the private folder is at one of the project's places in this folder, and `name` only holds that place. */
  places?: string | undefined
  /** The number of those places that are left to other trainers. The first is the original's, which may use paths that a job has saved. */
  firstPlace?: number
  archive: string
  /** The project's folder on the submitting node. */
  origin: string
  /** The folder of the job's upload. An uploaded project is from another machine, so nothing is borrowed for it. */
  upload?: string | undefined
  /** Whether relative paths and links that lead out of the project are kept from changing anything, too. */
  isIsolated?: boolean | undefined
}

/** All paths in it are real. */
export interface PrivateFolder {
  /** The script's working directory, which is `project` below `root`. */
  cwd: string
  root: string
  /** The project's folder on the user's machine. */
  project: string
  /** The paths that the user has shared. */
  shared: string[]
  sharedCopies?: SharedPath[]
  /** The submitted project. */
  archive?: string
  /** The file of the {@link Journal}. */
  journal: string
  /** Where `root` is once the job has ended, if it moves then. */
  finalRoot?: string
  /** Whether the project is from another machine, so that nothing is borrowed for it. */
  isUploaded?: boolean
}

/** Makes the private folder, unless another process has. */
export async function openPrivateFolder(init: PrivateFolderInit): Promise<PrivateFolder> {
  const { origin, upload, name = WORK_FOLDER } = init
  // The project of a resumed run was in the upload of an earlier job, whose folder had the same name.
  const inUpload = upload === undefined ? undefined : origin.split(`/${basename(upload)}/`)[1]
  const isUploaded = inUpload !== undefined
  const list = join(init.folder, 'shared.json')
  const shared: SharedPath[] = existsSync(list) ? JSON.parse(await readFile(list, 'utf8')) : []
  await mkdir(init.folder, { recursive: true })
  const holder = join(await realpath(init.folder), name)
  const work = init.places === undefined ? holder : await claimPlace(init.places, inUpload ?? origin, holder, init.firstPlace)
  const folder = privateFolderAt(work, inUpload ?? origin)
  if (!existsSync(work)) {
    await createFolderAtomically(work, async scratch => {
      const records: string[] = []
      const note: Journal['add'] = (kind, path, value) => void records.push(journalRecord(kind, work + path.slice(scratch.length), value))
      const made = privateFolderAt(scratch, folder.project)
      const entries = await unpack(init, made, note)
      const borrowed = shared.map(({ path, local }) => borrowedPathOf(made, resolve('/', path), local))
      for (const { path } of borrowed) await makeParents(path, note)
      await lend(
        borrowed.filter(({ path }) => !exists(path)),
        note,
        { copies: false }
      )
      if (!isUploaded) await borrowTheRest(init, made, new Set(borrowed.map(({ path }) => path)), note)
      await hideRuns(made, isUploaded, note)
      await addCommit(init, made, work, note)
      await setFolderTimes(made.cwd, entries)
      await writeFile(made.journal, records.join(''), { flush: true })
    })
  }
  const finalRoot = work === holder ? folder.root : join(restingPlaceOf(holder), 'root')
  return { ...folder, finalRoot, isUploaded, archive: init.archive, sharedCopies: shared, shared: shared.map(({ path }) => path) }
}

/** Returns the paths in a private folder. */
export function privateFolderAt(work: string, origin: string): PrivateFolder {
  const [root, project] = [join(work, 'root'), resolve('/', origin)]
  return { root, project, cwd: resolve(root + project), shared: [], journal: join(work, 'journal') }
}

/** Returns a script's arguments with this node's paths in place of the project's and the shared ones, as in `--out=/srv/project/out`. */
export function withLocalPaths(args: readonly string[], { root, project, shared, isUploaded }: PrivateFolder): string[] {
  return args.map(argument => {
    const start = argument.startsWith('/') ? 0 : argument.indexOf('=') + 1
    const path = argument.slice(start)
    const isPrivate = [project, ...shared].some(folder => `${path}/`.startsWith(`${folder}/`))
    // A file that was not uploaded may still be at its own path.
    const isOnlyThere = isUploaded && !existsSync(root + path) && existsSync(path)
    return isPrivate && !isOnlyThere ? argument.slice(0, start) + root + path : argument
  })
}

async function unpack({ archive, isIsolated }: PrivateFolderInit, { cwd }: PrivateFolder, note: Journal['add']): Promise<Entry[]> {
  const entries = await extractArchive(createReadStream(archive), cwd)
  for (const { path, target = '' } of entries) {
    const file = join(cwd, path)
    noteGiven(note, file)
    if (!isIsolated || !isAbsolute(target)) continue
    await unlink(file)
    borrow(target, file)
    note('borrowed', file)
  }
  return entries
}

/** Returns the link to the repository that has only the project's commit, if the private folder has that in place of a whole one. */
export function commitLinkOf({ cwd, journal }: PrivateFolder): string | undefined {
  const link = join(cwd, '.git')
  return exists(join(dirname(journal), 'git')) && exists(link) ? link : undefined
}

/** @param work - where the private folder will be */
async function addCommit({ archive }: PrivateFolderInit, { root, cwd }: PrivateFolder, work: string, note: Journal['add']): Promise<void> {
  for (let folder = cwd; folder.startsWith(root); folder = dirname(folder)) if (exists(join(folder, '.git'))) return
  const { commit } = await readArchiveIndex(archive)
  if (commit === undefined) return
  await writeCommit(join(dirname(root), 'git'), commit)
  borrow(join(work, 'git'), join(cwd, '.git'))
  note('borrowed', join(cwd, '.git'))
}

/** Adds to each folder what this machine has at the same path, unless it has travelled. */
async function borrowTheRest(
  { isIsolated, folder: jobFolder }: PrivateFolderInit,
  made: PrivateFolder,
  shared: Set<string>,
  note: Journal['add']
) {
  const { root, project } = made
  const rules = await IgnoreRules.ofProject(project).catch(() => new IgnoreRules())
  const borrowed: BorrowedPath[] = []
  const folders = ['/']
  for (const folder of folders) {
    const isInProject = join(folder, '/').startsWith(join(project, '/'))
    const isOpaque = isInProject && folder !== project && isOpaqueFolder(folder)
    // A rule that cannot be read only hides ignored Python files.
    if (isInProject) await rules.read(folder).catch(() => {})
    for (const own of await childrenOf(root + folder)) {
      const original = join(folder, own.name)
      if (own.isDirectory() && !shared.has(root + original)) folders.push(original)
    }
    for (const child of await childrenOf(folder)) {
      const original = join(folder, child.name)
      const path = root + original
      if (exists(path) || (isInProject && child.name === RECEIPTS_FOLDER)) continue
      if (isOpaque || (isIsolated && (!isInProject || child.isSymbolicLink()))) {
        borrow(original, path)
        note('borrowed', path)
      } else if (!isInProject) await symlink(original, path)
      else if (child.isSymbolicLink()) await copyLink(project, original, path, note)
      else if (!isCode(original) || rules.ignores(original, child.isDirectory())) borrowed.push(borrowedPathOf(made, original))
    }
  }
  // The job's own results come from its snapshot, because those in the project may belong to a branch that it has given up.
  const { files } = await readReceipt(project, basename(jobFolder))
  const results = [...files].flatMap(([path, { added }]) => (added === undefined || added.at === 0 ? join(project, path) : []))
  // A script may have written into its run folder, which it would then find under plain Python too.
  const written = new Set([...(await deliveredEntries(project)).keys()].flatMap(parentsOf))
  const hides = (folder: string): boolean => !written.has(relative(project, folder))
  await lend(borrowed, note, { copies: true, except: new Set(results), hides })
}

/** Hides the folder `runs` if it has only run folders. On another machine than the user's, it is then empty. */
async function hideRuns({ project, cwd }: PrivateFolder, isUploaded: boolean, note: Journal['add']): Promise<void> {
  const [original, copy] = [join(project, 'runs'), join(cwd, 'runs')]
  const isElsewhere = isUploaded || !exists(original)
  const runs = await childrenOf(isElsewhere ? copy : original)
  const isOurs = isElsewhere ? runs.length === 0 : runs.length > 0 && runs.every(({ name }) => isRunFolder(join(original, name)))
  if (isOurs && lstatSync(copy, { throwIfNoEntry: false })?.isFile() === false) note('hidden', copy)
}

/** Code that would have travelled is newer than the job, or belongs to another project at the same path. It must not be imported. */
function isCode(path: string): boolean {
  return basename(path).endsWith('.py') || existsSync(join(path, '__init__.py'))
}

async function copyLink(project: string, original: string, path: string, note: Journal['add']): Promise<void> {
  const { target } = entryAt(project, relative(project, original)) ?? {}
  if (target === undefined) return
  await symlink(target, path)
  noteGiven(note, path)
}

function borrowedPathOf({ root, project }: PrivateFolder, path: string, original = path): BorrowedPath {
  return { original, path: root + path, isNested: dirname(path).startsWith(join(project, '/')) }
}

/** A submitted link on the way would lead to the user's own folder, or nowhere. */
async function makeParents(path: string, note: Journal['add']): Promise<void> {
  const parent = dirname(path)
  if (parent === path) return
  await makeParents(parent, note)
  if (lstatSync(parent, { throwIfNoEntry: false })?.isSymbolicLink()) await unlink(parent)
  if (statSync(parent, { throwIfNoEntry: false }) !== undefined) return
  await mkdir(parent)
  note('given', parent)
}

function exists(path: string): boolean {
  return lstatSync(path, { throwIfNoEntry: false }) !== undefined
}
