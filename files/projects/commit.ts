/**
 * Lets a script ask `git rev-parse` for its commit and branch on a machine without the repository, whose history never travels. If a script
 * of `mesh train` needs more than that and fails, its trainer restarts it without any repository.
 */
import { execFile } from 'node:child_process'
import { mkdir, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { promisify } from 'node:util'

const COMMIT = /^([0-9a-f]{40,64})\n(HEAD|refs\/heads(?:\/[^\s/.][^\s/]*)+)\n$/

/** Returns the commit and the branch of a project, or undefined without Git, a repository or a commit. */
export async function commitOf(project: string): Promise<string | undefined> {
  const args = ['rev-parse', 'HEAD', '--symbolic-full-name', 'HEAD']
  return (await promisify(execFile)('git', args, { cwd: project }).catch(() => undefined))?.stdout
}

/** Writes a repository that has nothing but the result of {@link commitOf}. */
export async function writeCommit(repository: string, commit: string): Promise<void> {
  const [, hash, ref = ''] = COMMIT.exec(commit) ?? []
  if (hash === undefined) return
  for (const folder of ['objects', 'refs', dirname(ref)]) await mkdir(join(repository, folder), { recursive: true })
  await writeFile(join(repository, 'HEAD'), `ref: ${ref}\n`)
  await writeFile(join(repository, ref), `${hash}\n`)
}
