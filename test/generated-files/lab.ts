// Two nodes that stay up from job to job, and a third host on which plain Python runs under the same paths.
import { execFileSync } from 'node:child_process'
import type { Server } from 'node:net'
import { join } from 'node:path'
import { type Command, HOME, type Host, type HostNode, Network, startNode } from '../hosts/index.ts'
import { until } from '../processes/cluster.ts'
import { Gate, serveGate } from './gate.ts'
import { VARIABLES } from './traits.ts'

const PACKAGES = join(import.meta.dirname, '../../python')

export class Lab {
  readonly network: Network
  readonly submitter: Host
  readonly other: Host
  readonly plain: Host
  readonly nodes = new Map<Host, HostNode>()
  /** The gate of the current job. */
  gate = new Gate()
  #plainGate = new Gate()
  readonly #servers: Server[]
  readonly #forkServer: Command
  #requests = 0
  #submitterSlots = 1

  private constructor(python: string) {
    // The hosts cannot write to the clone, so each trainer would compile these anew.
    execFileSync(python, ['-m', 'compileall', '-q', 'gradmesh', 'gradmesh_engine'], { cwd: PACKAGES })
    this.network = new Network(undefined, { python, env: { OMP_NUM_THREADS: '1' } })
    this.submitter = this.network.addHost('submitter')
    this.other = this.network.addHost('other')
    this.plain = this.network.addHost('plain')
    this.#servers = this.hosts.map(host => serveGate(host, () => (host === this.plain ? this.#plainGate : this.gate)))
    this.#forkServer = this.plain.start([python, join(import.meta.dirname, 'python/fork_server.py')], {
      env: { PYTHONPATH: PACKAGES, ...VARIABLES }
    })
  }

  static async start(python: string): Promise<Lab> {
    const lab = new Lab(python)
    await lab.startNode(lab.submitter)
    await lab.startNode(lab.other, lab.nodes.get(lab.submitter))
    return lab
  }

  get hosts(): Host[] {
    return [this.submitter, this.other, this.plain]
  }

  async startNode(host: Host, invitedBy?: HostNode): Promise<void> {
    const slots = host === this.submitter ? this.#submitterSlots : 1
    const flags = ['--python', `--cpus=${slots}`, '--listen=/ip4/0.0.0.0/tcp/4001', '--label', `name=${host.name}`]
    this.nodes.set(host, await startNode(host, flags, invitedBy && { invitedBy }))
  }

  /** Restarts the submitter's node if it has room for another number of trainers. */
  async setSubmitterSlots(slots: number): Promise<void> {
    if (slots === this.#submitterSlots) return
    this.#submitterSlots = slots
    await this.nodes.get(this.submitter)!.command.interrupt()
    await this.startNode(this.submitter)
  }

  /** Drains a node or ends that, and waits until both nodes know. */
  async setDrained(host: Host, isDrained: boolean): Promise<void> {
    const { client, peer } = this.nodes.get(host)!
    const isKnownTo = async (node: HostNode): Promise<boolean> => {
      const member = (await node.client.status()).members.find(member => member.peer === peer)
      return member?.state === 'alive' && member.devices.length > 0 && (member.drain !== undefined) === isDrained
    }
    if (!(await isKnownTo(this.nodes.get(host)!))) await client.drain(peer, { undo: !isDrained })
    for (const node of this.nodes.values()) await until(`${node.host.name} to know the state of ${host.name}`, () => isKnownTo(node))
  }

  /** Runs a script under plain Python with the epochs of the latest job. */
  async runPlain(project: string, argv: string[]): Promise<Gate> {
    const request = ++this.#requests
    this.#plainGate = new Gate(this.gate.ends)
    this.#forkServer.child.stdin.write(`${JSON.stringify([request, join(HOME, project), argv])}\n`)
    const [, code] = await this.#forkServer.waitFor(new RegExp(`request ${request} ended with (.+)\\.`))
    if (code !== '0') throw new Error(`plain Python has failed:\n${this.#forkServer.output()}`)
    return this.#plainGate
  }

  close(): void {
    for (const server of this.#servers) server.close()
    this.network.close()
  }
}
