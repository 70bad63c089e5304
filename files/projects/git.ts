/** Asks Git about the user's repository. */
import { execFile } from 'node:child_process'
import { homedir } from 'node:os'
import { join, resolve } from 'node:path'
import { promisify } from 'node:util'

const MAX_OUTPUT_BYTES = 16e6
const TIMEOUT_MS = 10_000

/** What decides which files a repository ignores, besides its `.gitignore` files. All paths are absolute. */
export interface IgnoreSettings {
  /** The user's global rules, and then the repository's own. */
  files: string[]
  ignoresCase: boolean
  /** The files that are tracked although a rule matches them. */
  tracked: string[]
}

/** Returns what a command prints. @throws if there is no Git, or the command fails */
export async function git(folder: string, ...args: string[]): Promise<string> {
  const options = { cwd: folder, timeout: TIMEOUT_MS, maxBuffer: MAX_OUTPUT_BYTES }
  // Git must neither lock the user's index nor start a daemon.
  return (await promisify(execFile)('git', ['--no-optional-locks', '-c', 'core.fsmonitor=', ...args], options)).stdout
}

/** Returns the settings of the repository whose top folder is `root`. Git's defaults stand in for what it does not answer. */
export async function ignoreSettingsOf(root: string): Promise<IgnoreSettings> {
  const ask = (...args: string[]): Promise<string> => git(root, ...args).catch(() => '')
  const [global, own, ignoresCase, tracked] = await Promise.all([
    ask('config', '--path', 'core.excludesFile'),
    ask('rev-parse', '--git-path', 'info/exclude'),
    ask('config', '--bool', 'core.ignoreCase'),
    ask('ls-files', '-z', '--cached', '--ignored', '--exclude-standard')
  ])
  const usualGlobal = join(process.env['XDG_CONFIG_HOME'] || join(homedir(), '.config'), 'git/ignore')
  return {
    files: [global.trim() || usualGlobal, own.trim() || '.git/info/exclude'].map(path => resolve(root, path)),
    ignoresCase: ignoresCase.trim() === 'true',
    tracked: tracked.split('\0').flatMap(path => (path === '' ? [] : join(root, path)))
  }
}
