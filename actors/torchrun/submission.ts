import { mkdir, stat } from 'node:fs/promises'
import { isAbsolute, join } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { writeAtomically } from '../../disk/index.ts'
import type { Submission } from '../jobs/index.ts'
import {
  archiveOfFolder,
  checkScriptTravels,
  describeProject,
  type Entry,
  listFolder,
  listProject,
  type NodePython,
  PROJECT_FILE,
  packEnvironment,
  unreadable,
  withoutSecrets
} from '../projects/index.ts'
import { PROJECT_FILES, packSnapshot } from '../snapshots/index.ts'
import { RESUME_FILE, type ScriptRecord } from './records.ts'
import { CHECKPOINT_VARIABLE, FILES_FEATURE } from './types.ts'

type Spec = ScriptRecord['spec']

/** Packs the project and the other inputs of a job. @throws InvalidParametersError or TooLargeError that names the path */
export async function prepareJob(spec: Spec, submission: Submission, node: NodePython): Promise<Pick<ScriptRecord, 'spec' | 'inputs'>> {
  const { folder, details, signal } = submission
  const entries = await listProject(spec.project)
  if (spec.module) checkModuleName(spec.script)
  else await checkScriptTravels(spec.project, spec.script, entries)
  await mkdir(folder, { recursive: true })
  const names: string[] = []
  const add = async (name: string, source: string, content: Entry[]): Promise<void> => {
    await writeAtomically(join(folder, name), archiveOfFolder(source, content), { mode: 0o600 }).catch(unreadable)
    names.push(name)
  }
  await add(PROJECT_FILE, spec.project, entries)
  const keepsFiles = requireFilesFeature(submission)
  if (spec.resume !== undefined) {
    await add(RESUME_FILE, spec.resume, await listResumed(spec.resume))
    if (keepsFiles) await submission.addInputs(await packSnapshot(spec.resume, folder, ['project']))
  }
  names.push(...(await packEnvironment(spec, node, { folder, signal })).names)
  details['model'] = [describeProject(spec.project, entries)]
  return { spec: withoutSecrets(spec), inputs: await submission.addInputs(names) }
}

/** Returns false if the job has to do without that feature, so that it can also run on the nodes of an earlier release. */
function requireFilesFeature({ requires, warnings, nodesWithout }: Submission): boolean {
  if (requires.includes(FILES_FEATURE)) return true
  const outdated = nodesWithout?.(FILES_FEATURE) ?? []
  if (outdated.length === 0) requires.push(FILES_FEATURE)
  else warnings.push(`${outdated[0]} runs an earlier release, so this job keeps only what the script writes to ${CHECKPOINT_VARIABLE}`)
  return outdated.length === 0
}

async function listResumed(path: string): Promise<Entry[]> {
  const found = isAbsolute(path) ? await stat(path).catch(() => undefined) : undefined
  if (!found?.isDirectory())
    throw new InvalidParametersError(`--resume must be the absolute path of a folder, but there is none at ${path}`)
  return await listFolder(path, entry => entry.path !== PROJECT_FILES).catch(unreadable)
}

/** A module is not looked for, because it may be installed on the nodes. */
function checkModuleName(name: string): void {
  if (/^[\p{L}_][\p{L}\p{N}_]*(\.[\p{L}_][\p{L}\p{N}_]*)*$/u.test(name) && !name.endsWith('.py')) return
  throw new InvalidParametersError(`-m takes the name of a module, such as package.train, not '${name}'`)
}
