// Prepares a job for a node on another machine. Its model, code and checkpoint are uploaded, and with `shareData` its data too.
import { existsSync } from 'node:fs'
import { basename, dirname, isAbsolute, join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { describeMissingFiles, findDeliveredFiles, RUN_FOLDERS } from '../../files/index.ts'
import { listFolder, listProject, REQUIREMENTS_FILE, REVISION_FILE, RUN_REQUIREMENTS, revisionOf } from '../../files/projects/index.ts'
import { packRequirements } from '../../jobs/python/index.ts'
import type { JobSpec } from '../../node/service-types.ts'
import { findProgram } from '../../training/engines/pytorch/index.ts'
import { parseReference, pluginsOf, withPluginPaths } from '../../training/names/plugins.ts'
import { ownPython, parseModuleName } from '../../training/names/pytorch.ts'
import { bundlePlugin } from '../../training/plugins/index.ts'
import { SCRIPT_KIND } from '../../training/torchrun/types.ts'
import { UploadArchive, uploaded } from './archive.ts'
import { addData } from './data.ts'
import { addFiles, addModel, addTrainedModel, dataOfRun } from './model.ts'
import { addShared } from './shared.ts'

/** The kinds of jobs name their files with the same fields. */
type Spec = Partial<JobSpec> & { kind?: string }

/** Returns the specification that the node gets, and the archive of the files that it names, if there are any. */
export async function withUpload(
  given: Spec,
  signal?: AbortSignal
): Promise<{ spec: Spec; upload?: AsyncIterable<Uint8Array>; warnings?: string[] }> {
  const archive = new UploadArchive()
  const { kind, model, weights, resume, requirements, shareData } = given
  const spec = withPluginPaths({ ...given }, uploaded)
  const warnings: string[] = []
  for (const plugin of pluginsOf(given)) archive.addContent(parseReference(plugin.reference).path, Buffer.from(bundlePlugin(plugin).code))

  const isScript = given.scriptArgs !== undefined && model !== undefined && parseModuleName(model) !== undefined
  const project = isScript ? (given.project ?? dirname(model)) : kind === SCRIPT_KIND ? given.project : undefined
  if (project !== undefined) {
    const { share: shared = [] } = given
    // A folder on the way to a shared path may be a link here, but is a real one in the upload.
    const isAboveShared = (path: string) => shared.some(inner => inner.startsWith(`${join(project, path)}/`))
    const entries = await listProject(project, { shared })
    archive.addFolder(
      project,
      entries.filter(({ path }) => !isAboveShared(path))
    )
    spec.project = uploaded(project)
  } else if (given.project !== undefined) {
    // A resumed script has its project in the run folder.
    spec.project = uploaded(given.project)
  }
  // Any other name is that of a built-in model.
  if (model !== undefined && isAbsolute(model)) {
    if (!isScript) await (kind === undefined ? addModel : addTrainedModel)(archive, model, signal)
    spec.model = uploaded(model)
  }
  if (weights !== undefined) {
    await archive.addFile(weights)
    spec.weights = uploaded(weights)
  }
  if (resume !== undefined) {
    if (kind === SCRIPT_KIND && existsSync(resume)) archive.addFolder(resume, await listFolder(resume))
    else if (resume.endsWith('.solverstate')) await addModel(archive, resume, signal)
    else await addFiles(archive, resume)
    spec.resume = uploaded(resume)
    const ownFolders =
      given.scriptArgs === undefined ? [] : [RUN_FOLDERS.project, RUN_FOLDERS.output].map(name => join(resume, '../..', name))
    for (const folder of ownFolders.filter(existsSync)) archive.addFolder(folder, await listFolder(folder))
    // The node cannot look for the run's large files in this machine's project.
    for (const [path, file] of ownFolders.length === 0 ? [] : await findDeliveredFiles(join(resume, '../..'), given.project)) {
      if (file !== undefined) await archive.addFile(join(ownFolders[0]!, path), file)
      else warnings.push(describeMissingFiles([path]))
    }
  }
  if (requirements !== undefined && requirements !== RUN_REQUIREMENTS) {
    // A node takes a file of this name for requirements that have been packed with the files that they name.
    const packed = basename(requirements) === REQUIREMENTS_FILE ? requirements : join('/', `${requirements}.packed`, REQUIREMENTS_FILE)
    const python = { python: ownPython(process.env) ?? 'python3', env: {} }
    const program = model === undefined ? undefined : await findProgram({ ...given, model })
    const options = { signal, warnings, project: project ?? program?.project, enclosesWheels: true }
    archive.addContent(packed, await buffer(await packRequirements(requirements, python, options)))
    spec.requirements = uploaded(packed)
  }
  const data = given.data ?? (shareData && model !== undefined ? await dataOfRun(model) : undefined)
  if (shareData && data !== undefined) spec.data = await addData(archive, data)
  if (given.share !== undefined) {
    if (given.shareOf === undefined) for (const path of given.share) warnings.push(...(await addShared(archive, path, signal)))
    spec.share = given.share.map(uploaded)
  }
  const revision = await revisionOf(given)
  if (revision !== undefined) archive.addContent(`/${REVISION_FILE}`, Buffer.from(JSON.stringify({ revision })))
  return archive.isEmpty ? { spec } : { spec, upload: archive.bytes(), warnings }
}
