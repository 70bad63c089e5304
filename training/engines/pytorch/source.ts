/**
 * Packs the code that travels with a job. A model's file is packed into one file with the modules and files that it needs from its folder.
 * For a script, that file only describes the project, whose archive is next to it.
 */
import { existsSync } from 'node:fs'
import { mkdir, readdir, readFile, stat, writeFile } from 'node:fs/promises'
import { basename, dirname, join, relative, resolve } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { z } from 'zod'
import { checkFormatVersion, InvalidParametersError, MalformedError, TooLargeError } from '../../../common/index.ts'
import {
  archiveOfFolder,
  checkScriptTravels,
  commitOf,
  type Detail,
  describeLeftBehind,
  type Entry,
  type FileSetting,
  unreadable as forbidden,
  type LeftBehind,
  openPrivateFolder,
  PROJECT_FILE,
  type PrivateFolder,
  type PrivateFolderInit,
  type ProjectOptions,
  readArchiveIndex,
  settingsIn,
  surveyProject,
  WORK_FOLDER
} from '../../../files/projects/index.ts'
import { createFolderAtomically } from '../../../system/disk/index.ts'
import { codeFileName, parseModuleName, programOf, runsModule } from '../../names/pytorch.ts'
import { importsGradmesh, importsIn } from './script-imports.ts'

const SOURCE_VERSION = 1
const LEFT_BEHIND_FILE = 'left-behind.json'
const MAX_FILES = 10_000
const MAX_BYTES = 64 * 2 ** 20

const INCLUDE = /^include\s*(?::[^=\n]*)?=\s*\[([^\]]*)\]/m

const relativePath = z.string().refine(path => path.split('/').every(part => !['', '.', '..'].includes(part)))

const sourceSchema = z.object({
  /** The model's file, and its function that returns the module. */
  file: relativePath,
  builder: z.string(),
  /** The folder of that file, or the project of a script, on the submitting machine. */
  origin: z.string(),
  /** For a script: a line that describes its project. */
  project: z.string().optional(),
  /** Whether the script does not import gradmesh, so that the trainers adapt its framework. */
  adapts: z.boolean().optional(),
  /** The content of each file in base64, by its path in that folder. */
  files: z.array(z.tuple([relativePath, z.string()])).max(MAX_FILES)
})

/** A model's code in a folder. */
export interface UnpackedSource {
  source: string
  file: string
  builder: string
  /** The working directory. For a model's file, it is the original folder if this machine has it. */
  cwd: string
  /** For a script: the file in which it notes what it writes. */
  journal?: string
  adapts?: boolean
}

/**
 * Returns the packed code of a model. Nothing is executed, because imports are found in the text.
 *
 * @param model - `FILE.py:FUNCTION`, or the path of code that an earlier run has packed
 * @throws InvalidParametersError or TooLargeError that names the file
 */
export async function packSource(model: string): Promise<Uint8Array> {
  const named = parseModuleName(model)
  if (named === undefined) {
    const packed = await read(model)
    parseSource(model, String(packed))
    return packed
  }
  const [origin, file] = [dirname(resolve(named.file)), basename(named.file)]
  const files = new Map<string, Buffer>()
  const visited = new Set<string>()
  let bytes = 0
  const add = async (path: string, everything: boolean): Promise<void> => {
    if (visited.has(`${everything} ${path}`)) return
    visited.add(`${everything} ${path}`)
    const found = await stat(join(origin, path)).catch(error => unreadable(join(origin, path), error))
    if (found.isDirectory()) {
      for (const entry of await readdir(join(origin, path), { withFileTypes: true })) {
        const isCode = entry.name.endsWith('.py') || (entry.isDirectory() && /^[\p{L}_][\p{L}\p{N}_]*$/u.test(entry.name))
        const isHidden = entry.name.startsWith('.') || entry.name === '__pycache__'
        if (!isHidden && (everything || isCode)) await add(join(path, entry.name), everything)
      }
      return
    }
    if (files.has(path)) return
    bytes += found.size
    if (bytes > MAX_BYTES || files.size === MAX_FILES) {
      throw new TooLargeError(
        `${named.file} needs more than ${MAX_FILES} files or ${MAX_BYTES / 2 ** 20} MiB from its folder, such as ${path}; ` +
          'install large packages on the nodes, and pass weights with --weights'
      )
    }
    const content = await read(join(origin, path))
    files.set(path, content)
    if (!path.endsWith('.py')) return
    for (const name of importedNames(content.toString(), dirname(path) === '.')) {
      if (existsSync(join(origin, `${name}.py`))) await add(`${name}.py`, false)
      if ((await stat(join(origin, name)).catch(() => undefined))?.isDirectory()) await add(name, false)
    }
  }
  await add(file, false)
  for (const [, , listed] of (INCLUDE.exec(String(files.get(file)))?.[1] ?? '').replace(/#.*/g, '').matchAll(/(["'])(.+?)\1/g)) {
    const path = relative(origin, resolve(origin, listed!))
    if (path.split('/')[0] === '..')
      throw new InvalidParametersError(`${named.file} includes '${listed}', which is outside its folder; move it there`)
    await add(path, true)
  }
  const packed = Array.from(files, ([path, content]) => [path, content.toString('base64')])
  return Buffer.from(JSON.stringify({ version: SOURCE_VERSION, file, builder: named.builder, origin, files: packed }))
}

/**
 * Returns the packed code of a script, and the archive of its project.
 *
 * @param script - the path of the script, or of code that an earlier run has packed
 * @throws InvalidParametersError or TooLargeError that names the file
 */
export async function packScript(
  script: string,
  project = dirname(resolve(script)),
  options?: ProjectOptions & { describesUnsent?: boolean | undefined }
): Promise<{ name: string; content: Uint8Array }[]> {
  const files = (code: Uint8Array, archive: Uint8Array) => [
    { name: codeFileName(script), content: code },
    { name: PROJECT_FILE, content: archive }
  ]
  if (parseModuleName(script) === undefined) {
    const stored = files(await packSource(script), await read(join(dirname(script), PROJECT_FILE)))
    return options?.describesUnsent ? [...stored, ...(await describeUnsentOfRun(script, options))] : stored
  }
  const file = runsModule(script) ? basename(script) : relative(project, script)
  const { entries, summary, unsent, envFiles } = await surveyProject(project, options)
  if (!runsModule(script)) await checkScriptTravels(project, file, entries)
  const adapts = !(await importsGradmesh(project, file, entries))
  const code = { version: SOURCE_VERSION, file, builder: '', origin: project, project: summary, adapts, files: [] }
  const archive = archiveOfFolder(project, entries, await commitOf(project))
  const packed = files(Buffer.from(JSON.stringify(code)), await buffer(archive).catch(forbidden))
  return options?.describesUnsent ? [...packed, ...(await describeUnsent(project, { unsent, envFiles }, options))] : packed
}

/** A resumed run has its own copy of the project, but borrows the other files from the user's present folder, if that still exists. */
async function describeUnsentOfRun(code: string, options: ProjectOptions) {
  const { origin } = await readSource(code)
  const survey = await surveyProject(origin, options).catch(error => {
    if (!(error instanceof InvalidParametersError || error instanceof TooLargeError)) throw error
  })
  if (survey === undefined) return []
  const { entries } = await readArchiveIndex(join(dirname(code), PROJECT_FILE))
  const stored = new Set(entries.flatMap(({ type, path }) => (type === 'folder' ? [] : path)))
  return await describeUnsent(origin, { ...survey, unsent: survey.unsent.filter(({ path }) => !stored.has(path)) }, options)
}

async function describeUnsent(project: string, { unsent, envFiles }: { unsent: Entry[]; envFiles: string[] }, options: ProjectOptions) {
  // An original publishes the settings that it has read.
  const settings = options.hasOriginal ? [] : await settingsIn(project, envFiles, options.shared)
  if (unsent.length + settings.length === 0) return []
  return [await packLeftBehind(project, unsent, { withNames: true, isCompared: !options.hasOriginal }, settings)]
}

/** Returns the input of a job that describes the entries of its project that do not travel. */
export async function packLeftBehind(
  project: string,
  unsent: readonly Entry[],
  options: Detail = {},
  settings: readonly FileSetting[] = []
): Promise<{ name: string; content: Uint8Array }> {
  const left = { version: SOURCE_VERSION, isCompared: options.isCompared, paths: await describeLeftBehind(project, unsent, options) }
  return { name: LEFT_BEHIND_FILE, content: Buffer.from(JSON.stringify(settings.length === 0 ? left : { ...left, settings })) }
}

/** Returns the settings in the files such as `.env` of a project whose job has no original. */
export async function readLeftSettings(folder: string): Promise<FileSetting[]> {
  const path = join(folder, LEFT_BEHIND_FILE)
  return existsSync(path) ? (JSON.parse(await readFile(path, 'utf8')).settings ?? []) : []
}

/** Returns what the project of a script has left behind, if its machines compare their copies with that. */
export async function readLeftBehind(folder: string): Promise<LeftBehind | undefined> {
  const path = join(folder, LEFT_BEHIND_FILE)
  if (!existsSync(path)) return undefined
  const { version, isCompared = true, paths } = JSON.parse(await readFile(path, 'utf8'))
  checkFormatVersion(path, version, SOURCE_VERSION)
  return isCompared ? paths : undefined
}

/** Returns the paths of the files that {@link packSource} reads for `FILE.py:FUNCTION`. */
export async function sourceFilesOf(model: string): Promise<string[]> {
  const { origin, files } = parseSource(model, new TextDecoder().decode(await packSource(model)))
  return files.map(([path]) => join(origin, path))
}

/** Returns the lines that tell the user what packed code holds. */
export async function describeSource(path: string): Promise<string[]> {
  const { project } = await readSource(path)
  return project === undefined ? [] : [project]
}

/** Returns the top-level modules that code imports. A package is packed whole, so relative imports matter only outside packages. */
function importedNames(code: string, withRelative: boolean): string[] {
  return importsIn(code).flatMap(({ level, path }) => (level > Number(withRelative) ? [] : path.slice(0, 1)))
}

/**
 * Writes packed code into the folder `.source` next to it. Several processes may do this at the same time.
 *
 * @param opened - the private folder of a script's job; a script that is only checked gets one of its own
 * @throws MalformedError if the file does not hold packed code
 */
export async function unpackSource(
  path: string,
  parent = dirname(path),
  opened?: Pick<PrivateFolder, 'cwd' | 'journal'>
): Promise<UnpackedSource> {
  const { file, builder, origin, project, adapts, files } = await readSource(path)
  const source = join(parent, '.source')
  if (project !== undefined) {
    const { cwd, journal } =
      opened ??
      (await openProject(path, {
        folder: basename(parent) === 'model' ? dirname(parent) : parent,
        name: `${WORK_FOLDER}-check`,
        isIsolated: true
      }))
    return { source: cwd, file, builder, cwd, journal, adapts }
  }
  if (!existsSync(source)) {
    await createFolderAtomically(source, async scratch => {
      for (const [name, content] of files) {
        await mkdir(dirname(join(scratch, name)), { recursive: true })
        await writeFile(join(scratch, name), content, { encoding: 'base64', flush: true })
      }
    })
  }
  return { source, file, builder, cwd: existsSync(origin) ? origin : source }
}

/** Makes the private folder of a script. @param path - its packed code */
export async function openProject(path: string, init: Omit<PrivateFolderInit, 'archive' | 'origin'>): Promise<PrivateFolder> {
  const { origin } = await readSource(path)
  return await openPrivateFolder({ ...init, archive: join(dirname(path), PROJECT_FILE), origin })
}

/** Returns what a job's Python runs. A resumed script is named by its place in the user's project, and has the run's copy of that. */
export async function findProgram(spec: { model: string; project?: string | undefined; scriptArgs?: string[] | undefined }) {
  if (spec.scriptArgs === undefined || parseModuleName(spec.model) !== undefined) return programOf(spec)
  const { origin, file } = await readSource(spec.model)
  const program = programOf({ model: join(origin, file), project: origin })
  return program && { ...program, archive: join(dirname(spec.model), PROJECT_FILE) }
}

/** Reads packed code. @throws MalformedError if the file holds none */
export async function readSource(path: string): Promise<z.infer<typeof sourceSchema>> {
  return parseSource(path, await read(path).then(String))
}

function parseSource(path: string, text: string): z.infer<typeof sourceSchema> {
  const invalid = new MalformedError(`${path} is not a PyTorch model; give the model as FILE.py:FUNCTION`)
  let json: { version?: unknown } | null
  try {
    json = JSON.parse(text)
  } catch {
    throw invalid
  }
  const { data } = sourceSchema.safeParse(json)
  checkFormatVersion(path, json?.version, SOURCE_VERSION)
  if (data === undefined) throw invalid
  return data
}

function read(path: string): Promise<Buffer> {
  return readFile(path).catch(error => unreadable(path, error))
}

export function unreadable(path: string, cause: NodeJS.ErrnoException): never {
  const reasons: Record<string, string> = {
    ENOENT: 'there is no such file; check the path',
    ERR_FS_FILE_TOO_LARGE: 'it has 2 GiB or more'
  }
  throw new InvalidParametersError(`${path} cannot be read: ${reasons[cause.code ?? ''] ?? cause.message}`, { cause })
}
