import { execFileSync } from 'node:child_process'
import { cpSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { dirname, join, resolve } from 'node:path'
import type { Machine } from '../processes/cluster.ts'
import { Command, type Result } from './command.ts'
import { type Disk, HOME, USER_ID } from './disk.ts'
import { ip, signalAll } from './ip.ts'

const AS_USER = ['setpriv', `--reuid=${USER_ID}`, `--regid=${USER_ID}`, '--clear-groups']
/** A limited link may send this long at full speed, which lets it reach its rate although timers fire late on a busy machine. */
const BURST_SECONDS = 0.004
const MIN_BURST_BYTES = 32 * 1024

export interface CommandOptions {
  /** The working folder, relative to the home folder. */
  cwd?: string
  env?: Record<string, string>
}

/** A network interface, such as the far end of a host's cable. */
export interface Port {
  namespace: string
  device: string
}

interface HostInit {
  name: string
  namespace: string
  address: string
  port: Port
  disk: Disk
  env: Record<string, string>
}

/** One machine of a `Network`. Its only interfaces are `lo` and `eth0`. */
export class Host implements Machine {
  /** The hostname. */
  readonly name: string
  readonly namespace: string
  readonly port: Port
  /** The command prefix that runs a program on this host as root. */
  readonly enter: string[]
  address: string
  readonly #disk: Disk
  readonly #env: Record<string, string>

  constructor({ name, namespace, address, port, disk, env }: HostInit) {
    this.name = name
    this.namespace = namespace
    this.address = address
    this.port = port
    this.#disk = disk
    this.#env = { HOME, USER: 'user', SHELL: '/bin/sh', ...env }
    // `ip netns exec` gives each command a mount namespace of its own.
    const prepare = 'hostname "$0" && mount --no-mtab --all --fstab "$1" && shift && exec "$@"'
    this.enter = ['ip', 'netns', 'exec', namespace, 'unshare', '--uts', 'sh', '-c', prepare, name, disk.fstab]
  }

  /** Returns the command prefix that runs a program as the host's user. It passes on none of the caller's variables. */
  login({ cwd = '', env = {} }: CommandOptions = {}): string[] {
    const variables = Object.entries({ ...this.#env, ...env }).map(([name, value]) => `${name}=${value}`)
    return [...this.enter, ...AS_USER, 'env', '--ignore-environment', `--chdir=${resolve(HOME, cwd)}`, ...variables]
  }

  /** Starts a command as the host's user. A string is run by bash. */
  start(command: string | string[], options?: CommandOptions): Command {
    return new Command([...this.login(options), ...(typeof command === 'string' ? ['bash', '--norc', '-c', command] : command)])
  }

  /** Runs a command with no input, and returns how it ended. */
  run(command: string | string[], options?: CommandOptions): Promise<Result> {
    const { child, ended } = this.start(command, options)
    child.stdin.end()
    return ended
  }

  /** Like {@link run}, but returns only the output, and throws if the command fails. */
  async output(command: string | string[], options?: CommandOptions): Promise<string> {
    const { code, text } = await this.run(command, options)
    if (code !== 0) throw new Error(`${[command].flat().join(' ')} ended with ${code} on ${this.name}:\n${text}`)
    return text
  }

  /** Returns where the test finds a file of this host. `path` is relative to the home folder, or is under /home or /tmp. */
  path(path = ''): string {
    return join(this.#disk.folder, resolve(HOME, path))
  }

  read(path: string): string {
    return readFileSync(this.path(path), 'utf8')
  }

  /** Writes files that belong to the user, and creates their folders. A URL stands for a copy of that file or folder. */
  write(files: Record<string, string | Uint8Array | URL>): void {
    for (const [name, content] of Object.entries(files)) {
      const path = this.path(name)
      const created = mkdirSync(dirname(path), { recursive: true })
      if (content instanceof URL) cpSync(content, path, { recursive: true, verbatimSymlinks: true })
      else writeFileSync(path, content)
      execFileSync('chown', ['--recursive', `${USER_ID}:${USER_ID}`, created ?? path])
    }
  }

  /** Limits the link to this many Mbit/s in each direction, also while it is in use. */
  limit(megabits: number): void {
    const burst = Math.max(MIN_BURST_BYTES, Math.round(((megabits * 1e6) / 8) * BURST_SECONDS))
    for (const { namespace, device } of [{ namespace: this.namespace, device: 'eth0' }, this.port])
      ip(`netns exec ${namespace} tc qdisc replace dev ${device} root tbf rate ${megabits}mbit burst ${burst} latency 20ms`)
  }

  /** Returns the kernel's counts of the bytes that the host has received and sent, including all headers. */
  traffic(): { received: number; sent: number } {
    const [{ stats64 }] = JSON.parse(ip(`-n ${this.namespace} -json -statistics link show eth0`))
    return { received: stats64.rx.bytes, sent: stats64.tx.bytes }
  }

  /** Sends a signal to every process on the host. */
  signal(signal: NodeJS.Signals): void {
    signalAll(this.namespace, signal)
  }

  /** Cuts the power. The link goes silent first, so no peer sees a connection close. Files keep even what was not flushed to the disk. */
  powerOff(): void {
    ip(`-n ${this.port.namespace} link set ${this.port.device} down`)
    // No process may live long enough to react to the death of another.
    this.signal('SIGSTOP')
    this.signal('SIGKILL')
  }

  /** Boots the host after a power cut, with its files, a new boot id and empty shared memory. */
  powerOn(): void {
    this.#disk.boot()
    ip(`-n ${this.port.namespace} link set ${this.port.device} up`)
  }

  /** Gives the host another address, as a new DHCP lease would. */
  renumber(address: string): void {
    ip(`-n ${this.namespace} address flush dev eth0 scope global`)
    ip(`-n ${this.namespace} address add ${address}/24 dev eth0`)
    ip(`-n ${this.namespace} route replace default dev eth0`)
    this.address = address
  }
}
