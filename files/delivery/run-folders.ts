import { readdir, readFile } from 'node:fs/promises'
import { join } from 'node:path'

/** Returns the folder in a project's `runs` that a command has made for a job, or else the place for one, relative to the project. */
export async function runFolderOf(project: string, job: string): Promise<string> {
  for (const name of await readdir(join(project, 'runs')).catch(() => [])) {
    const config = await readFile(join(project, 'runs', name, 'config.json'), 'utf8')
      .then(JSON.parse)
      .catch(() => undefined)
    if (config?.job === job) return join('runs', name)
  }
  return join('runs', job)
}
