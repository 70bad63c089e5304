// The nodes and the coordinator of a system other than gradmesh.
import type { ChildProcess } from 'node:child_process'
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import type { Testbed } from '../../test/chaos/testbed.ts'
import type { Host } from '../../test/hosts/index.ts'
import type { TaskSettings } from './states.ts'

interface Program {
  command: string[]
  env?: Record<string, string>
}

export class Hosts {
  readonly coordinator: Host
  readonly #testbed: Testbed
  readonly hosts: Host[]
  #programs: Program[] = []
  #phase: 'starting' | 'replacing' | 'ending' = 'starting'

  constructor(testbed: Testbed, { nodes, megabits }: TaskSettings) {
    this.#testbed = testbed
    this.hosts = Array.from({ length: nodes }, (_, i) => testbed.addHost(`host${i + 1}`))
    if (megabits !== undefined) for (const host of this.hosts) host.limit(megabits)
    this.coordinator = testbed.addHost('coordinator')
    testbed.teardown(() => {
      this.#phase = 'ending'
    })
  }

  /** Starts a program on the coordinator's host. The run fails if it ends by itself. */
  startCoordinator(command: string[], env: Record<string, string> = {}): void {
    this.#spawn(this.coordinator, { command, env }).once('exit', (code, signal) => {
      if (this.#phase !== 'ending') this.#testbed.fail(new Error(`a program of the coordinator ended with ${signal ?? code}`))
    })
  }

  logOf(host: Host): string {
    return readFileSync(join(this.#testbed.out, `${host.name}.log`), 'utf8')
  }

  /** Starts the nodes, and waits for `started` after each one if it is given. */
  async startNodes(program: (host: Host, index: number) => Program, started?: (host: Host) => Promise<unknown>): Promise<void> {
    this.#programs = this.hosts.map(program)
    for (const [index, host] of this.hosts.entries()) {
      this.#startNode(index)
      await started?.(host)
    }
  }

  async replace(index: number): Promise<void> {
    this.#phase = 'replacing'
    this.hosts[index]!.signal('SIGKILL')
    this.#startNode(index)
  }

  async powerOff(index: number): Promise<void> {
    this.#phase = 'replacing'
    this.hosts[index]!.powerOff()
  }

  async restart(index: number): Promise<void> {
    this.#startNode(index)
  }

  async killFirstAndCoordinator(): Promise<void> {
    this.#phase = 'ending'
    for (const host of [this.coordinator, this.hosts[0]!]) host.signal('SIGKILL')
  }

  /** A node that gives up after a kill is started again, as a cluster manager would do. */
  #startNode(index: number): void {
    const host = this.hosts[index]!
    this.#spawn(host, this.#programs[index]!).once('exit', (code, signal) => {
      if (signal === 'SIGKILL' || this.#phase === 'ending') return
      const message = `the node on ${host.name} ended by itself with ${signal ?? code}`
      this.#testbed.log(message)
      if (this.#phase === 'starting') this.#testbed.fail(new Error(message))
      if (this.#phase === 'replacing') this.replace(index).catch(error => this.#testbed.fail(error))
    })
  }

  /** These systems give their hostname to their peers, and the testbed has no DNS, so the hostname becomes the address. */
  #spawn(host: Host, { command, env }: Program): ChildProcess {
    const named = ['sh', '-c', 'hostname "$0" && exec "$@"', host.address]
    return this.#testbed.spawn(host, [...named, ...command], { GLOO_SOCKET_IFNAME: 'eth0', ...env })
  }
}
