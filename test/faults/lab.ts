// Nodes that run plain Python scripts for several people. The scripts import no framework, so they cost almost no CPU time.
import { spawnSync } from 'node:child_process'
import { cpSync, mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import type { JobStatus } from '../../training/index.ts'
import { type Cluster, type ClusterNode, ended, jsonLines, until, Watch } from '../processes/cluster.ts'

const PYTHON = 'python3'
const hasPython = spawnSync(PYTHON, ['-c', 'import sys; sys.exit(sys.version_info < (3, 14))']).status === 0

/** The value for tap's `skip` option. */
export const skip = hasPython ? undefined : 'these tests need python3, in version 3.14 or newer'

export class Lab {
  readonly cluster: Cluster
  /** The node that the commands talk to. */
  front = 'a'

  constructor(cluster: Cluster) {
    this.cluster = cluster
    cpSync(new URL('scripts', import.meta.url), join(cluster.folder, 'project'), { recursive: true })
    // A node accepts only a Python in which it finds a framework, but it does not import that.
    mkdirSync(join(cluster.folder, 'packages'))
    writeFileSync(join(cluster.folder, 'packages', 'tensorflow.py'), '')
  }

  get client(): ClusterNode['client'] {
    return this.cluster.nodes.find(node => node.name === this.front)!.client
  }

  /** Starts a node with the label `at=NAME`. */
  join(name: string, flags: string[] = []): Promise<ClusterNode> {
    const machine = { address: '127.0.0.1', enter: [], env: { PYTHONPATH: join(this.cluster.folder, 'packages') } }
    return this.cluster.join(name, ['--python', PYTHON, '--label', `at=${name}`, ...flags], machine)
  }

  /** Starts a `mesh` command as a person. */
  start(owner: string, command: string, ...args: string[]) {
    return this.cluster.command([command, '--node', join(this.cluster.folder, this.front), ...args], { GRADMESH_OWNER: owner })
  }

  async mesh(owner: string, command: string, ...args: string[]): Promise<{ code: number | null; output: string }> {
    const { child, output } = this.start(owner, command, ...args)
    await ended(child)
    return { code: child.exitCode, output: output() }
  }

  /** Submits scripts/work.py for one device. */
  async run(owner: string, flags: string[], args: string[]): Promise<LabJob> {
    const script = join(this.cluster.folder, 'project', 'work.py')
    const size = ['--nnodes', '1', '--nproc-per-node', '1']
    const { output } = await this.mesh(owner, 'run', '--json', '--detach', ...size, ...flags, script, '--', ...args)
    const submitted = jsonLines(output).find(record => record.type === 'submitted')
    if (submitted === undefined) throw new Error(`the job was not submitted: ${output}`)
    return new LabJob(this, submitted.job, output)
  }

  /** Returns the arguments that keep a script running, and a function that lets it end. */
  gate(name: string): { args: string[]; open(): void } {
    const path = join(this.cluster.folder, `${name}.gate`)
    return { args: ['--until', path], open: () => writeFileSync(path, '') }
  }
}

export class LabJob {
  readonly id: string
  /** What the command printed that submitted the job. */
  readonly submission: string
  readonly #lab: Lab
  readonly #watch: Watch

  constructor(lab: Lab, id: string, submission = '') {
    this.id = id
    this.submission = submission
    this.#lab = lab
    this.#watch = new Watch(lab.client, id)
  }

  /** Returns the matches of a pattern in the job's log so far. */
  logged(pattern: RegExp): RegExpExecArray[] {
    return this.#watch.events.map(e => (e.type === 'log' ? pattern.exec(e.message) : null)).filter(match => match !== null)
  }

  async logs(pattern: RegExp): Promise<RegExpExecArray> {
    return await until(`job ${this.id} to log ${pattern}`, () => this.logged(pattern)[0])
  }

  status(): Promise<JobStatus> {
    return this.#lab.client.job(this.id)
  }

  reaches(what: string, test: (status: JobStatus) => boolean, timeoutMs?: number): Promise<JobStatus> {
    return until(`job ${this.id} ${what}`, async () => [await this.status()].find(test), timeoutMs)
  }

  async ended(timeoutMs?: number): Promise<JobStatus> {
    const status = await this.reaches('to end', ({ finished }) => finished !== undefined, timeoutMs)
    await this.#watch.over
    return status
  }

  /** Whether the script has ended with the sum of all of its steps, each counted once. */
  hasRightSum(): boolean {
    const [, sum, steps] = this.logged(/sum (\d+) of (\d+) steps/).at(-1) ?? []
    return Number(sum) === (Number(steps) * (Number(steps) + 1)) / 2
  }
}
