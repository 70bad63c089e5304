import { randomUUID } from 'node:crypto'
import { mkdir, stat } from 'node:fs/promises'
import { isAbsolute, join, normalize } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { bytes } from '../../common/text/index.ts'
import { writeAtomically } from '../../disk/index.ts'
import type { Submission } from '../jobs/index.ts'
import { archiveOfFolder, type Entry } from './files/archive.ts'
import { listFolder, totalBytes } from './files/listing.ts'
import { listProject } from './files/project.ts'
import { INPUTS, type ScriptRecord } from './records.ts'

type Spec = ScriptRecord['spec']

/** Packs the project and the other inputs of a job. @throws InvalidParametersError or TooLargeError that names the path */
export async function prepareJob(spec: Spec, { folder, details, addInputs }: Submission): Promise<Pick<ScriptRecord, 'spec' | 'inputs'>> {
  await checkFolder(spec.project, 'the project')
  const entries = await listProject(spec.project).catch(unreadable)
  await checkScript(spec, entries)
  await mkdir(folder, { recursive: true })
  const names: string[] = []
  const add = async (name: string, content: string | AsyncIterable<Uint8Array>): Promise<void> => {
    await writeAtomically(join(folder, name), content, { mode: 0o600 }).catch(unreadable)
    names.push(name)
  }
  await add(INPUTS.project, archiveOfFolder(spec.project, entries))
  if (spec.resume !== undefined) {
    await checkFolder(spec.resume, '--resume')
    await add(INPUTS.resume, archiveOfFolder(spec.resume, await listFolder(spec.resume).catch(unreadable)))
  }
  // The record has the hash of this file. The salt keeps anyone from testing guesses against it.
  const variables = Object.keys(spec.env)
  if (variables.length > 0) await add(INPUTS.environment, JSON.stringify({ version: 1, salt: randomUUID(), values: spec.env }))
  const count = entries.filter(entry => entry.type === 'file').length
  details['model'] = [`project: ${count} ${count === 1 ? 'file' : 'files'} (${bytes(totalBytes(entries))}) from ${spec.project}`]
  return { spec: { ...spec, env: Object.fromEntries(variables.map(name => [name, ''])) }, inputs: await addInputs(names) }
}

async function checkFolder(path: string, what: string): Promise<void> {
  const found = isAbsolute(path) ? await stat(path).catch(() => undefined) : undefined
  if (!found?.isDirectory()) throw new InvalidParametersError(`${what} must be the absolute path of a folder, but there is none at ${path}`)
}

/** A module is not looked for, because it may be installed on the nodes. */
async function checkScript({ project, script, module }: Spec, entries: readonly Entry[]): Promise<void> {
  if (module) {
    if (/^[\p{L}_][\p{L}\p{N}_]*(\.[\p{L}_][\p{L}\p{N}_]*)*$/u.test(script) && !script.endsWith('.py')) return
    throw new InvalidParametersError(`-m takes the name of a module, such as package.train, not '${script}'`)
  }
  if (entries.some(({ path, type }) => path === normalize(script) && type === 'file')) return
  const found = await stat(join(project, script)).catch(() => undefined)
  if (!found?.isFile()) throw new InvalidParametersError(`there is no script at ${join(project, script)}; check the path`)
  throw new InvalidParametersError(
    `${join(project, script)} would not travel with the job, because it is ignored, a link, or outside ${project}; ` +
      `name another folder with --project, or add !${script} to .meshignore`
  )
}

function unreadable(cause: NodeJS.ErrnoException): never {
  if (cause.code !== 'EACCES') throw cause
  throw new InvalidParametersError(`${cause.path} cannot be read; fix its permissions, or list it in .meshignore`, { cause })
}
