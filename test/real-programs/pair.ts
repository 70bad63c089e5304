// Two hosts that stay up from program to program. The second one loses power in each job of `mesh train`.
import { pathToFileURL } from 'node:url'
import { type Host, type HostNode, Network, type Result, startNode } from '../hosts/index.ts'
import { until } from '../processes/cluster.ts'
import { VARIABLES } from './environment.ts'
import { observe, type Step } from './observer.ts'

export const STEPS_BEFORE_CUT = 11
const TIMEOUT_MS = 180_000

export interface JobRun extends Result {
  /** The project on the first host. */
  results: string
  /** The steps of each host. */
  steps: [Step[], Step[]]
}

export class Pair {
  readonly #network: Network
  readonly #first: Host
  readonly #second: Host
  #submitter: HostNode | undefined
  #other: HostNode | undefined
  #isSecondOff = false
  #jobs = 0

  constructor(python: string) {
    this.#network = new Network(undefined, { python, env: VARIABLES })
    this.#first = this.#network.addHost('first')
    this.#second = this.#network.addHost('second')
  }

  /** Runs a command on the first host, in a new copy of a project. */
  async run(command: string, project: string, afterCut: () => void): Promise<JobRun> {
    await this.#startNodes()
    const cwd = `project-${++this.#jobs}`
    this.#first.write({ [cwd]: pathToFileURL(project) })
    const first = observe(this.#first.path('/tmp/observer'))
    const second = observe(this.#second.path('/tmp/observer'), count => {
      if (count !== STEPS_BEFORE_CUT || !command.startsWith('mesh train')) return
      this.#second.powerOff()
      this.#isSecondOff = true
      afterCut()
    })
    const job = this.#first.start(command, { cwd })
    const timer = setTimeout(() => job.child.kill('SIGKILL'), TIMEOUT_MS)
    const result = await job.ended
    clearTimeout(timer)
    first.close()
    second.close()
    return { ...result, results: this.#first.path(cwd), steps: [first.steps, second.steps] }
  }

  /** Returns the last lines that each node has logged. */
  nodeLogs(): string {
    return [this.#submitter!, this.#other!].map(({ host, command }) => `${host.name}:\n${command.output().slice(-6000)}`).join('\n')
  }

  async #startNodes(): Promise<void> {
    const flags = ['--python', '--listen=/ip4/0.0.0.0/tcp/4001', '--log-level=debug']
    if (this.#submitter === undefined) {
      this.#submitter = await startNode(this.#first, flags)
      this.#other = await startNode(this.#second, flags, { invitedBy: this.#submitter })
    } else if (this.#isSecondOff) {
      this.#second.powerOn()
      this.#isSecondOff = false
      this.#other = await startNode(this.#second, flags)
    }
    await until('both nodes to offer a device', async () => {
      const { members } = await this.#submitter!.client.status()
      return members.filter(member => member.state === 'alive' && member.devices.length > 0).length === 2
    })
  }

  close(): void {
    this.#network.close()
  }
}
