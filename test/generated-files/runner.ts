// Puts scripts into one project, runs its jobs and plain Python, and collects the findings.
import { execFileSync } from 'node:child_process'
import { mkdirSync, rmSync, writeFileSync } from 'node:fs'
import { basename, join } from 'node:path'
import { HOME, type Host } from '../hosts/index.ts'
import { compare, type Finding, ownerStopOf, stopOf, type Tree } from './compare.ts'
import { Job } from './job.ts'
import { Lab } from './lab.ts'
import { SCENARIOS } from './scenarios.ts'
import type { Script } from './script.ts'
import { readTree, userFolders } from './tree.ts'

const PACKAGE = 'src/package.py'

export type Findings = Map<Script, Finding[]>

export class Runner {
  /** The number of jobs so far. */
  jobs = 0
  readonly #python: string
  readonly #keep: string | undefined
  #lab: Lab | undefined

  /** @param keep - a folder that gets each job's files and logs */
  constructor(python: string, keep?: string) {
    this.#python = python
    this.#keep = keep
  }

  /** Runs a job for each scenario, all in the same project. */
  async run(scripts: Script[], scenarios: string[]): Promise<Findings> {
    this.#lab ??= await Lab.start(this.#python)
    const lab = this.#lab
    const project = `project${this.jobs + 1}`
    for (const host of lab.hosts) clear(host)
    await writeProject(lab.submitter, project, scripts)
    const findings: Findings = new Map(scripts.map(script => [script, []]))
    for (const [index, scenario] of scenarios.entries()) {
      if (await this.#runJob(lab, project, index + 1, scenario, findings)) continue
      // The job may still be running, or a link may be cut.
      this.close()
      const others = scripts.filter(script => !findings.get(script)!.some(({ verdict }) => verdict === 'stopped'))
      // Some scripts have stopped the job, so the others get their verdicts from one without those.
      if (others.length > 0 && others.length < scripts.length) return new Map([...findings, ...(await this.run(others, scenarios))])
      break
    }
    return findings
  }

  close(): void {
    this.#lab?.close()
    this.#lab = undefined
  }

  /** Adds to `findings`, and returns whether the job has succeeded. */
  async #runJob(lab: Lab, project: string, run: number, scenario: string, findings: Findings): Promise<boolean> {
    this.jobs++
    const scripts = [...findings.keys()]
    const argv = ['train.py', String(run), ...scripts.map(script => argumentOf(script, project))]
    let before = await readTree(lab.submitter, project)
    clear(lab.plain)
    copy(lab.submitter, lab.plain.path())
    // A path that an earlier job has saved may lead through a link of the node, which this host lacks.
    for (const [path, { type, content }] of before)
      if (type === 'path') writeFileSync(lab.plain.path(join(project, path)), join(HOME, project, content))

    const job = new Job(lab, project, run, argv)
    const setVersion = (version: string) => lab.submitter.write({ [join(project, PACKAGE)]: `VERSION = "${version}"` })
    const failure = await play(job, scenario, () => setVersion('edited meanwhile')).catch((error: Error) => error)
    setVersion('submitted')
    const label = `${this.jobs}-seed-${scripts[0]!.seed}-${scenario}`
    if (failure !== undefined) {
      const text = [failure.message, ...job.log().trim().split('\n').slice(-6)].join('\n      ')
      for (const [script, own] of findings)
        own.push(stopOf(script, before, job.log()) ?? ownerStopOf(script, job.log()) ?? { verdict: 'failed', text })
      this.#save(lab, job, label)
      return false
    }
    let actual = await readTree(lab.submitter, project)
    const { only, drained } = SCENARIOS[scenario]!.start ?? {}
    const startsAway = only === 'other' || drained === 'submitter'
    if (lab.gate.lastHost === lab.other && scripts.every(({ folder, isLinked }) => folder.startsWith('../') && (startsAway || !isLinked))) {
      await startFromOthersDisk(lab, project, scripts)
      before = await readTree(lab.plain, project)
      actual = withOutsideOf(await readTree(lab.other, project), actual, `runs/job-${run}`, scripts)
    }
    const plain = await lab.runPlain(project, argv)
    const expected = await readTree(lab.plain, project)
    this.#save(lab, job, label)

    const names = scripts.map(({ name }) => name)
    const evidence = { before, expected, actual, raised: lab.gate.raised, names }
    for (const [script, own] of findings) {
      const invalid = plain.raised.find(raised => raised.script === script.name)
      const found: Finding[] = invalid === undefined ? compare(script, evidence) : [{ verdict: 'failed', text: invalid.error }]
      own.push(...found.map(finding => (run === 1 ? finding : { ...finding, text: `in run ${run}, ${finding.text}` })))
    }
    return true
  }

  #save(lab: Lab, job: Job, label: string): void {
    if (this.#keep === undefined) return
    const folder = join(this.#keep, label)
    rmSync(folder, { recursive: true, force: true })
    for (const host of lab.hosts) copy(host, join(folder, host.name))
    writeFileSync(join(folder, 'job.log'), job.log())
    const steps = lab.gate.steps.map(({ host, step, isAlone }) => `${step} ${host.name}${isAlone ? ' alone' : ''}\n`)
    writeFileSync(join(folder, 'steps.log'), `the epochs end at ${lab.gate.ends.join(', ')}\n${steps.join('')}`)
    for (const { host, command } of lab.nodes.values()) writeFileSync(join(folder, `${host.name}.log`), command.output())
  }
}

/** The hosts share no disk. So if the other one ends a job, plain Python gets what that had outside the project, which is nothing. */
async function startFromOthersDisk({ plain }: Lab, project: string, scripts: Script[]): Promise<void> {
  for (const path of userFolders(plain)) if (basename(path) !== project) rmSync(path, { recursive: true })
  for (const { folder } of scripts.filter(script => script.isLinked)) await plain.output(['mkdir', '-p', folder], { cwd: project })
}

/** Returns the submitter's project with the other host's disk. What is behind a link or at a relative path has come to the run's folder. */
function withOutsideOf(others: Tree, submitters: Tree, out: string, scripts: Script[]): Tree {
  const tree: Tree = new Map([...[...submitters].filter(([path]) => !path.startsWith('../')), ...others])
  for (const { name, folder, isLinked, traits } of scripts) {
    const copy = isLinked ? `${out}/project-files/${name}` : `${out}/outside-files${HOME}/${name}`
    if (!isLinked && !traits.includes('outside-relative')) continue
    const moved = (path: string) => (`${path}/`.startsWith(`${copy}/`) ? folder + path.slice(copy.length) : path)
    for (const [path, entry] of submitters) {
      if (moved(path) === path) continue
      // The run's folder shares a large file with the node, so the names and holes are those of the file behind the link.
      const { attributes } = (isLinked && submitters.get(moved(path))) || entry
      tree.set(moved(path), { ...entry, attributes, content: entry.type === 'file' ? entry.content : moved(entry.content) })
    }
  }
  return tree
}

async function play(job: Job, scenario: string, afterStart: () => void): Promise<undefined> {
  const { start, events = [] } = SCENARIOS[scenario]!
  await job.start(start)
  afterStart()
  for (const event of events) await event(job)
  await job.finish()
}

async function writeProject(host: Host, project: string, scripts: Script[]): Promise<void> {
  const files: [string, string | URL][] = [
    ['train.py', new URL('python/train.py', import.meta.url)],
    [PACKAGE, 'VERSION = "submitted"'],
    ['.gitignore', scripts.map(({ isIgnored, folder }) => (isIgnored ? `/${folder}\n` : '')).join('')],
    ...scripts.flatMap(script => Object.entries(script.files))
  ]
  host.write(Object.fromEntries(files.map(([path, content]) => [join(project, path), content])))
  for (const { name, folder } of scripts.filter(script => script.isLinked))
    await host.output(['ln', '-s', folder.startsWith('../') ? join(HOME, project, folder) : folder, name], { cwd: project })
}

/** A job treats a place differently if an argument names it, so only the scripts that use theirs get one. */
function argumentOf({ name, folder, traits }: Script, project: string): string {
  return `${name}=${traits.some(trait => trait.endsWith('argument')) ? join(HOME, project, folder) : ''}`
}

function clear(host: Host): void {
  for (const path of userFolders(host)) rmSync(path, { recursive: true, force: true, maxRetries: 10 })
}

function copy(host: Host, destination: string): void {
  mkdirSync(destination, { recursive: true })
  for (const path of userFolders(host)) execFileSync('cp', ['--archive', path, destination])
}
