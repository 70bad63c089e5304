import { mkdir, stat } from 'node:fs/promises'
import { isAbsolute, join } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { counted } from '../../common/text/index.ts'
import { packSnapshot } from '../../files/index.ts'
import {
  archiveOfFolder,
  commitOf,
  type Entry,
  listFolder,
  OUTSIDE_FILES,
  PROJECT_FILE,
  PROJECT_FILES,
  REPLACED_FILES,
  settingsIn,
  surveyProject,
  unreadable,
  withoutSecrets
} from '../../files/projects/index.ts'
import type { Submission } from '../../jobs/index.ts'
import { type NodePython, packEnvironment } from '../../jobs/python/index.ts'
import { writeAtomically } from '../../system/disk/index.ts'
import { packLeftBehind } from '../engines/pytorch/index.ts'
import { checkProgram } from './program.ts'
import { RESUME_FILE, type ScriptRecord } from './records.ts'
import { chooseLayout, describeSizeRules } from './restarts/sizes-core.ts'

type Spec = ScriptRecord['spec']

/** Packs the project and the other inputs of a job. @throws InvalidParametersError or TooLargeError that names the path */
export async function prepareJob(spec: Spec, submission: Submission, node: NodePython): Promise<Pick<ScriptRecord, 'spec' | 'inputs'>> {
  const { folder, details } = submission
  const { entries, summary, unsent, envFiles } = await surveyProject(spec.project, { shared: spec.share })
  const noPython = await checkProgram(spec, entries, node.python)
  checkSizes(spec, submission)
  await mkdir(folder, { recursive: true })
  const names: string[] = []
  const add = async (name: string, source: string, content: Entry[], commit?: string): Promise<void> => {
    await writeAtomically(join(folder, name), archiveOfFolder(source, content, commit), { mode: 0o600 }).catch(unreadable)
    names.push(name)
  }
  await add(PROJECT_FILE, spec.project, entries, await commitOf(spec.project))
  const isDescribed = !submission.hasUpload && mayRunElsewhere(spec, submission)
  const given = Object.keys({ ...spec.env, ...spec.shell?.values })
  const settings = (isDescribed ? await settingsIn(spec.project, envFiles, spec.share) : []).filter(({ name }) => !given.includes(name))
  if (isDescribed && unsent.length + settings.length > 0) {
    const { name, content } = await packLeftBehind(spec.project, unsent, {}, settings)
    await writeAtomically(join(folder, name), content, { mode: 0o600 })
    names.push(name)
  }
  if (spec.resume !== undefined) {
    await add(RESUME_FILE, spec.resume, await listResumed(spec.resume))
    await submission.addInputs(await packSnapshot(spec.resume, folder, ['project']))
  }
  const program = { name: spec.script, project: spec.project, isModule: spec.module }
  names.push(...(await packEnvironment(spec, node, { ...submission, program })).names)
  details['model'] = [summary]
  return { spec: { ...withoutSecrets(spec), ...(noPython && { noPython }) }, inputs: await submission.addInputs(names) }
}

/** Describing the files that stay behind takes time, which a job on one machine can save. */
function mayRunElsewhere({ keepsSize }: Spec, { isEmbedded, startsHere, devices = [] }: Submission): boolean {
  return !isEmbedded && (!startsHere || !keepsSize || new Set(devices.map(({ node }) => node)).size > 1)
}

function checkSizes(spec: Spec, { devices = [] }: Submission): void {
  const { trainers = 0 } = spec.spread ?? {}
  if (trainers > devices.length && !spec.wait) {
    throw new InvalidParametersError(
      `${trainers} trainers need as many devices, but this mesh has ${devices.length}; add nodes with mesh join, ask for fewer, or pass --wait`
    )
  }
  const rules = describeSizeRules(spec)
  if (rules === '' || spec.wait) return
  const counts = Array.from(Map.groupBy(devices, ({ node }) => node).values(), own => own.length)
  if (chooseLayout(counts.sort((a, b) => b - a).slice(0, spec.nnodes.max), spec) !== undefined) return
  throw new InvalidParametersError(
    `no number of ranks suits ${rules} with ${counted(devices.length, 'device')} on ${counted(counts.length, 'node')}; ` +
      'change that, --nnodes or --nproc-per-node, or pass --wait'
  )
}

async function listResumed(path: string): Promise<Entry[]> {
  const found = isAbsolute(path) ? await stat(path).catch(() => undefined) : undefined
  if (!found?.isDirectory())
    throw new InvalidParametersError(`--resume must be the absolute path of a folder, but there is none at ${path}`)
  return await listFolder(path, entry => ![OUTSIDE_FILES, PROJECT_FILES, REPLACED_FILES].includes(entry.path)).catch(unreadable)
}
