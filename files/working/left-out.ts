/** Tells the user which of a script's files stay on a node, and of other surprises in its private folder. Each is named once. */
import { realpathSync } from 'node:fs'
import { dirname } from 'node:path'
import { entryOf, type Journal, type Log, named, type PrivateFolder } from '../projects/index.ts'
import { hasChangedSince, isInCache, returningPaths } from './outside.ts'
import type { Location } from './side-effects.ts'
import { LISTED, PRIVATE_COPY, PRIVATE_NAME, SECRET } from './written-files.ts'

const OUTSIDE_PROJECT = "it is outside the project's folder"
/** The node puts the files that stay for these reasons into its own folder of the project. */
const KEPT = [OUTSIDE_PROJECT, LISTED, SECRET, PRIVATE_COPY]

export interface LeftOutInit extends PrivateFolder {
  /** The job's folder on this node. */
  folder: string
  /** The script's arguments, with this node's paths. */
  args?: readonly string[]
  location: Location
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

  /** Returns the files with any content that the script has written outside its project. */
  outside(journal: Journal): string[] {
    // The engine writes the job's model into the job's folder.
    const ours = `${realpathSync(this.#init.folder)}/`
    return [...journal.outside.keys()].filter(file => {
      const entry = file.startsWith(ours) ? undefined : entryOf(file)
      return (
        entry !== undefined &&
        (entry.type !== 'file' || entry.bytes > 0) &&
        hasChangedSince(file, journal.outside.get(file)!) &&
        !isInCache(file)
      )
    })
  }

  /** Names a link of the user's, behind which this node puts none of the job's files. */
  reportLink(link: string): void {
    const { node, log, cwd } = this.#init
    const name = this.#newNames('link', [link.replace(`${cwd}/`, '')], true)
    if (name !== '')
      log('warn', [`the script may not find the job's files in ${name} on ${node}, because that link leads out of the project`])
  }

  /**
   * @param changedOriginals - links whose originals have changed
   * @param isSettled - whether the script has ended
   */
  report(journal: Journal, changedOriginals: string[] = [], isSettled = false): void {
    const { node, log, root, location, keepsLocalFiles = false } = this.#init
    // On the user's machine, these files are where plain Python would have put them.
    const areInPlace = location === 'home' && keepsLocalFiles
    // What an attached script has made at its start returns if it goes on to write there.
    const outside = areInPlace || (journal.stepping.size > 0 && !isSettled) ? [] : this.outside(journal)
    const hasReason = (path: string): boolean => path !== '/' && (this.reasons.has(path) || hasReason(dirname(path)))
    const returning = location === 'away' && outside.length > 0 ? returningPaths(journal, this.#init) : undefined
    for (const file of outside) {
      const isInPlace = location === 'home' && !file.startsWith(`${root}/`)
      if (!isInPlace && !returning?.has(file) && !hasReason(file)) this.reasons.set(file, OUTSIDE_PROJECT)
    }
    for (const [reason, files] of Map.groupBy(this.reasons.keys(), file => this.reasons.get(file))) {
      if (reason === undefined) continue
      const isKept = (keepsLocalFiles && KEPT.includes(reason)) || (areInPlace && reason === PRIVATE_NAME)
      const names = this.#newNames(reason, files, isKept)
      if (names !== '') log('warn', [`${names} will stay on ${node} ${isKept ? 'only' : 'and not return with the job'}, because ${reason}`])
    }
    const [own, places] = [`${dirname(root)}/`, `${dirname(dirname(root))}/`]
    const isForeign = (file: string) => file.startsWith(places) && !file.startsWith(own) && file.includes('/root/', places.length)
    const foreign = this.#newNames('foreign', [...journal.outside.keys()].filter(isForeign), true)
    if (foreign !== '')
      log('warn', [
        `the script has written ${foreign} by a saved path, which leads to another trainer's folder at present; use a relative path`
      ])
    const stale = this.#newNames('stale', [...journal.stale.keys()], true)
    if (stale !== '')
      log('warn', [
        `a process of the script on ${node} opened ${stale} before the job first wrote there, and still reads the earlier content; ` +
          'open the file for writing once at the top of the script'
      ])
    const large = this.#newNames('large', [...journal.unexpanded.keys()], true)
    if (large !== '')
      log('warn', [`${large} has so many files that it is a link on ${node}; os.walk and Path.rglob skip it if they start above it`])
    const linked = this.#newNames('linked', [...journal.linked.keys()], true)
    if (linked !== '')
      log('warn', [
        `${linked} is too large to copy for a program that the script starts on ${node}, so that finds links there; ` +
          'make it follow them, as tar -h, cp -L and find -L do'
      ])
    const changed = this.#newNames('changed', changedOriginals, true)
    if (changed !== '')
      log('warn', [
        `${changed} has changed on ${node} during the job; if native code or another program wrote there, that is not among its results`
      ])
  }

  #newNames(topic: string, files: string[], showsOriginal: boolean): string {
    const { root, finalRoot = root } = this.#init
    const fresh = files.filter(file => !this.#named.has(topic + file))
    for (const file of fresh) this.#named.add(topic + file)
    return named(fresh.map(file => (file.startsWith(`${root}/`) ? (showsOriginal ? '' : finalRoot) + file.slice(root.length) : file)))
  }
}
