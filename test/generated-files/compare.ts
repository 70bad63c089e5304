// Judges what a job has left by what plain Python leaves when it starts from the same files.
import { basename } from 'node:path'
import type { Script } from './script.ts'
import { VARYING } from './traits.ts'

/** The content of a link or of a saved `path` is where it leads. That of a database is its rows. */
export interface Entry {
  type: 'file' | 'folder' | 'link' | 'path'
  content: string
  /** Its mode, hard links and holes. */
  attributes?: string | undefined
}

/** The keys are relative to the project. */
export type Tree = Map<string, Entry>

export interface Raised {
  script: string
  error: string
}

export interface Evidence {
  before: Tree
  expected: Tree
  actual: Tree
  raised: Raised[]
  /** The names of the job's scripts. A difference that belongs to none of them counts for all. */
  names: string[]
}

/** From the best to the worst. */
export const VERDICTS = ['right', 'stopped', 'wrong', 'failed'] as const
export type Verdict = (typeof VERDICTS)[number]

export interface Finding {
  verdict: Verdict
  text: string
}

/** A run's folder is that of `--out`, or has the job's id as its name if the node delivers the files. */
const RUN_FOLDERS = /^runs($|\/(job-\d+|[0-9a-f]+)($|\/))/
const REPLACED_FILES = /^runs\/[^/]+\/replaced-files\//

export function verdictOf(findings: Finding[]): Verdict {
  return VERDICTS.findLast(verdict => findings.some(finding => finding.verdict === verdict)) ?? 'right'
}

export function passes(findings: Finding[]): boolean {
  return ['right', 'stopped'].includes(verdictOf(findings))
}

export function compare(script: Script, evidence: Evidence): Finding[] {
  const { name } = script
  const isOwn = (path: string) => path.includes(name) || !evidence.names.some(other => path.includes(other))
  const own = (tree: Tree): Tree => new Map([...tree].filter(([path]) => isOwn(path) && !RUN_FOLDERS.test(path)))
  const before = own(evidence.before)
  const expected = withStableNames(own(evidence.expected), before)
  const actual = withStableNames(own(evidence.actual), before)

  const findings = lostFiles(name, before, actual, evidence)
  const raised = evidence.raised.find(({ script }) => script === name)
  if (raised !== undefined) return [{ verdict: 'failed', text: raised.error }, ...findings]

  const ofOthers = [...evidence.expected.keys(), ...evidence.actual.keys()].filter(path => !isOwn(path))
  const allPaths = [...expected.keys(), ...actual.keys(), ...ofOthers]
  for (const path of new Set([...expected.keys(), ...actual.keys()].sort())) {
    const [wanted, found] = [expected.get(path), actual.get(path)]
    if (isSame(wanted, found)) {
      if (wanted!.attributes !== found!.attributes)
        findings.push({ verdict: 'wrong', text: `${path} has ${found!.attributes} instead of ${wanted!.attributes}` })
      continue
    }
    // What is in a folder speaks for it.
    const isFolder = [wanted, found].every(entry => entry === undefined || entry.type === 'folder')
    if (isFolder && allPaths.some(inner => inner.startsWith(`${path}/`))) continue
    findings.push({ verdict: 'wrong', text: `${path} ${describe(wanted, found)}` })
  }
  return findings
}

/** A job may stop for an ignored file or a large result that the script needs on another machine, if its error names that and the remedy. */
export function stopOf({ folder, isIgnored }: Script, before: Tree, log: string): Finding | undefined {
  const [, names = ''] = /^(?:error|failed): .*the script uses (.*), which has not travelled.* pass --share /m.exec(log) ?? []
  const path = names.split(/,? /).find(path => `${path}/`.startsWith(`${folder}/`) && before.has(path))
  const hasStayed = isIgnored || log.includes('earlier results follow only if')
  return hasStayed && path !== undefined ? { verdict: 'stopped', text: `the job has asked for ${path}` } : undefined
}

/** A job may stop if its main trainer has left with the script's own folder outside the project, provided that its error names that. */
export function ownerStopOf({ name, folder }: Script, log: string): Finding | undefined {
  const [, names = ''] =
    /^(?:error|failed): .*has written outside its project on .*?, in (.*), and no other trainer can continue/m.exec(log) ?? []
  const path = names.split(/,? /).find(path => path.split('/').includes(name))
  return folder.startsWith('../') && path !== undefined ? { verdict: 'stopped', text: `the job has stopped for ${path}` } : undefined
}

/** An earlier file of the project must be in `replaced-files`, unless it has only grown or got another name. No warning excuses its loss. */
function lostFiles(name: string, before: Tree, actual: Tree, evidence: Evidence): Finding[] {
  const changed = [...actual].filter(([path, entry]) => !isSame(entry, before.get(path))).map(([, entry]) => entry)
  return [...before].flatMap(([path, entry]): Finding[] => {
    if (entry.type !== 'file' || path.startsWith('../')) return []
    const copies = copiesOf(path, name, evidence, REPLACED_FILES)
    if ([actual.get(path), ...changed, ...copies].some(kept => kept?.content.startsWith(entry.content))) return []
    return [{ verdict: 'wrong', text: `the earlier ${path} is not in replaced-files` }]
  })
}

/** Returns the copies of a file that this job has put into a folder. */
function copiesOf(path: string, name: string, { before, actual }: Evidence, folder: RegExp): Entry[] {
  const added = [...actual].filter(([copy]) => folder.test(copy) && !before.has(copy))
  return added.filter(([copy]) => tailOf(copy, name) === tailOf(path, name)).map(([, entry]) => entry)
}

/** Returns the part of a path that is the same on every machine and through every link. */
function tailOf(path: string, name: string): string {
  return path.slice(Math.max(0, path.indexOf(name))).replace(VARYING, '*')
}

/** Puts `*` for the time or the random part in a new folder's name. Of several such folders only the fullest gets it, so the others differ. */
function withStableNames(tree: Tree, before: Tree): Tree {
  const stable = (path: string) => path.replace(/[^/]*$/, basename(path).replace(VARYING, '*'))
  const paths = [...tree.keys()]
  const sizeOf = (folder: string) => paths.filter(path => path.startsWith(`${folder}/`)).length
  const varying = paths.filter(path => !before.has(path) && !tree.has(stable(path)))
  const [folder] = varying.sort((a, b) => sizeOf(b) - sizeOf(a))
  if (folder === undefined) return tree
  const rename = (path: string) => (`${path}/`.startsWith(`${folder}/`) ? stable(folder) + path.slice(folder.length) : path)
  const renamed: Tree = new Map()
  for (const [path, { type, content, attributes }] of tree)
    renamed.set(rename(path), { type, attributes, content: type === 'file' ? content : rename(content) })
  return withStableNames(renamed, before)
}

function isSame(a: Entry | undefined, b: Entry | undefined): boolean {
  return a?.type === b?.type && a?.content === b?.content
}

function describe(wanted: Entry | undefined, found: Entry | undefined): string {
  if (found === undefined) return 'is missing'
  if (wanted === undefined) return `is a ${found.type} that plain Python does not leave`
  if (wanted.type !== found.type) return `is a ${found.type} instead of a ${wanted.type}`
  if (wanted.type !== 'file') return `leads to ${found.content} instead of ${wanted.content}`
  if (wanted.content.includes('\0')) return `differs, with ${found.content.length} bytes for ${wanted.content.length}`
  const [lines, wantedLines] = [found.content.split(/(?<=\n)/), wanted.content.split(/(?<=\n)/)]
  const index = [...lines, undefined].findIndex((line, index) => line !== wantedLines[index])
  const show = (line: string | undefined) => (line === undefined ? 'absent' : JSON.stringify(line.trimEnd().slice(0, 50)))
  return `has ${lines.length} lines for ${wantedLines.length}; line ${index + 1} is ${show(lines[index])} instead of ${show(wantedLines[index])}`
}
