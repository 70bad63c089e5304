import assert from 'node:assert/strict'
import type { Environment } from '../../scripts/release/environment.ts'
import { type Command, type Host, Network, networkUnavailable } from '../hosts/index.ts'
import { until } from '../processes/cluster.ts'

const LINK = { megabits: 1000 }
const COMMAND_TIMEOUT_MS = 600_000

/** Three machines and a laptop, on which a wheel is installed. Commands run in the project on `node3`, unless they name another host. */
export class Lab {
  readonly python: string
  readonly network: Network
  readonly node1: Host
  readonly node2: Host
  readonly node3: Host
  readonly laptop: Host
  /** The command lines that have run. */
  readonly history: string[] = []

  /** @param folder - the folder in which the environment was created */
  constructor({ python, env }: Environment, folder: string) {
    assert.equal(networkUnavailable(), undefined)
    this.python = python
    this.network = new Network(undefined, { python, folders: [folder], env: { PATH: env['PATH']!, TERM: 'xterm', HF_HUB_OFFLINE: '1' } })
    this.node1 = this.network.addHost('node1', LINK)
    this.node2 = this.network.addHost('node2', LINK)
    this.node3 = this.network.addHost('node3', LINK)
    this.laptop = this.network.addHost('laptop', LINK)
  }

  start(line: string, host = this.node3, cwd = host === this.node3 ? 'project' : ''): Command {
    this.history.push(line)
    return host.start(line, { cwd })
  }

  /** Asserts that a command succeeds and prints what is expected, and returns its output. */
  async run(line: string, expected: RegExp, host = this.node3, cwd?: string): Promise<string> {
    const command = this.start(line, host, cwd)
    command.child.stdin.end()
    const timer = setTimeout(() => host.signal('SIGKILL'), COMMAND_TIMEOUT_MS).unref()
    const { code, text } = await command.ended
    clearTimeout(timer)
    assert.ok(code === 0 && expected.test(text), `${line} should print ${expected}, and ended with ${code} on ${host.name}:\n${text}`)
    return text
  }

  /** Runs a command until it prints what is expected. */
  async repeat(line: string, expected: RegExp): Promise<void> {
    await until(`${line} to print ${expected}`, async () => expected.test((await this.start(line).ended).text))
  }
}
