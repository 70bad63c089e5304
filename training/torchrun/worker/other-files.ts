import { mkdir, readdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import type { WorkingFolder } from '../../../files/index.ts'
import {
  describeOtherFiles,
  describeSettings,
  differencesFrom,
  Journal,
  type LeftBehind,
  type PrivateFolder,
  settingsMissed,
  withoutListed
} from '../../../files/projects/index.ts'
import { readLeftSettings } from '../../engines/pytorch/index.ts'
import type { Exit, Polled } from './calls.ts'

/** A poll does not wait longer for a comparison. */
const WAIT_MS = 1000

/** Returns the folder in which each process has a file while it waits at its first gradient. See python/gradmesh_engine/compat/ranks.py. */
export function startsFolderOf(jobFolder: string): string {
  return join(jobFolder, '.starts')
}

export interface OtherFilesInit {
  left: LeftBehind
  jobFolder: string
  project: PrivateFolder
  working: WorkingFolder
  /** The node that has the user's files. */
  home: string
}

/**
 * Compares what the ranks of another machine than the user's have read or missed with the files that have stayed behind. It serves one
 * start of the script, and compares twice. At the first gradient, the script has finished its downloads and has yet to replace a checkpoint
 * that it has missed. At its end, it has read all of its data.
 */
export class OtherFiles {
  readonly #init: OtherFilesInit
  readonly #starts: string
  readonly #journal: Journal
  #comparison: Promise<void> | undefined
  #hasComparedEnd = false
  #problem: string | undefined

  constructor(init: OtherFilesInit) {
    this.#init = init
    this.#starts = startsFolderOf(init.jobFolder)
    this.#journal = new Journal(init.project.journal)
  }

  async prepare(): Promise<void> {
    await rm(this.#starts, { recursive: true, force: true })
    await mkdir(this.#starts)
  }

  /** Returns why the job must stop, if it must, and the script's exit once that has been judged. */
  async poll(exit: Exit | undefined): Promise<Pick<Polled, 'exit' | 'otherFiles'>> {
    // After any other failure, a download may be incomplete.
    const isComparable = exit?.code === 0 || exit?.lastError.startsWith('FileNotFoundError') === true
    if (this.#problem === undefined) {
      this.#comparison ??= this.#compare(isComparable && !this.#hasComparedEnd).finally(() => (this.#comparison = undefined))
      await Promise.race([this.#comparison, sleep(WAIT_MS, undefined, { ref: false })])
    }
    if (this.#problem !== undefined) return { otherFiles: this.#problem }
    return exit === undefined || (isComparable && !this.#hasComparedEnd) ? {} : { exit }
  }

  async #compare(hasEnded: boolean): Promise<void> {
    const { left, jobFolder, project, working, home } = this.#init
    const waiting = await readdir(this.#starts)
    if (waiting.length === 0 && !hasEnded) return
    await this.#journal.read()
    const isOfJob = (path: string): boolean =>
      working.snapshot.files.has(`project/${path}`) || this.#journal.rewritten.has(join(project.cwd, path))
    const different = await withoutListed(project.cwd, await differencesFrom(left, project.cwd, this.#journal, isOfJob))
    const settings = await settingsMissed(project, this.#journal, await readLeftSettings(jobFolder))
    if (different.length > 0) this.#problem = describeOtherFiles(different, home)
    else if (settings.length > 0) this.#problem = describeSettings(settings, home)
    else for (const name of waiting) await rm(join(this.#starts, name), { force: true })
    this.#hasComparedEnd ||= hasEnded
  }
}
