/** Tells the user which of a script's files stay on a node, and of other surprises in its private folder. Each is named once. */
import { existsSync } from 'node:fs'
import { type Journal, type Log, named, type PrivateFolder } from '../projects/index.ts'
import { LISTED } from './written-files.ts'

const OUTSIDE_PROJECT = "it is outside the project's folder"

export interface LeftOutInit extends PrivateFolder {
  /** The node, as messages name it. */
  node: string
  log: Log
  /** Whether the node puts what stays on it into its own folder of the project when the job ends. */
  keepsLocalFiles?: boolean
}

export class LeftOut {
  readonly #init: LeftOutInit
  /** The files that no snapshot has, with the reason if the user should know it. */
  readonly reasons = new Map<string, string | undefined>()
  readonly #named = new Set<string>()

  constructor(init: LeftOutInit) {
    this.#init = init
  }

  /** @param changedOriginals - links whose originals have changed */
  report(journal: Journal, changedOriginals: string[] = []): void {
    const { node, log, keepsLocalFiles = false } = this.#init
    for (const file of journal.outside.keys()) if (!this.reasons.has(file) && existsSync(file)) this.reasons.set(file, OUTSIDE_PROJECT)
    for (const [reason, files] of Map.groupBy(this.reasons.keys(), file => this.reasons.get(file))) {
      if (reason === undefined) continue
      const isKept = keepsLocalFiles && [OUTSIDE_PROJECT, LISTED].includes(reason)
      const names = this.#newNames(reason, files, isKept)
      if (names !== '') log('warn', [`${names} will stay on ${node} ${isKept ? 'only' : 'and not return with the job'}, because ${reason}`])
    }
    const large = this.#newNames('large', [...journal.unexpanded.keys()], true)
    if (large !== '')
      log('warn', [`${large} has so many files that it is a link on ${node}; os.walk and Path.rglob skip it if they start above it`])
    const changed = this.#newNames('changed', changedOriginals, true)
    if (changed !== '')
      log('warn', [
        `${changed} has changed on ${node} during the job; if the script's native code wrote there, that is not among its results`
      ])
  }

  #newNames(topic: string, files: string[], showsOriginal: boolean): string {
    const { root } = this.#init
    const fresh = files.filter(file => !this.#named.has(topic + file))
    for (const file of fresh) this.#named.add(topic + file)
    return named(fresh.map(file => (showsOriginal && file.startsWith(`${root}/`) ? file.slice(root.length) : file)))
  }
}
