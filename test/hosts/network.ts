// A local network. A bridge in a namespace of its own connects the hosts.
import { execFileSync } from 'node:child_process'
import { appendFileSync, mkdirSync, mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { basename, join } from 'node:path'
import { Disk } from './disk.ts'
import { Host, type Port } from './host.ts'
import { ip, signalAll } from './ip.ts'
import { installSoftware, type Software, type SoftwareOptions } from './software.ts'

export interface NetworkOptions extends SoftwareOptions {
  /** The hosts see all files of this machine, like a cluster with a shared file system. `Cluster.join` needs that. */
  sharedDisk?: boolean
}

export interface HostOptions {
  /** The rate of the link in each direction, in Mbit/s. The default is no limit. */
  megabits?: number
  /** The size of the disk that holds /home and /tmp. Such a disk is kept in memory. */
  diskMegabytes?: number
}

/** How a home router differs from the usual one, which keeps source ports and silently drops what it has not asked for. */
export interface Router {
  /** It maps each connection to a random port. */
  randomPorts?: boolean
  /** It answers an unexpected connection with a reset. */
  refuses?: boolean
  /** It forwards one of its own ports to a port of the host. */
  forwards?: { from: number; to: number }
}

/** Returns why a test network cannot be created on this machine, for tap's `skip` option, or undefined if it can. */
export function networkUnavailable(): string | undefined {
  if (process.getuid?.() !== 0) return 'only root can create network namespaces'
  try {
    ip('-Version')
    execFileSync('unshare', ['--net', '--uts', '--mount', 'nft', 'list', 'ruleset'], { stdio: 'ignore' })
    return undefined
  } catch {
    return 'this test needs network namespaces, iproute2 and nftables'
  }
}

export class Network {
  readonly #folder = mkdtempSync(join(tmpdir(), 'gm-'))
  readonly #hostsFile = join(this.#folder, 'hosts')
  readonly #software: Software | undefined
  readonly #switch: string
  /** The hosts that are connected to the switch. */
  readonly #hosts: Host[] = []
  readonly #cleanUps: (() => void)[] = []

  /** Creates an empty network, which is closed when the test `t` or this process ends. */
  constructor(t?: { teardown(cleanUp: () => void): void }, options: NetworkOptions = {}) {
    const close = (): void => this.close()
    const interrupt = (): never => process.exit(130)
    t?.teardown(close)
    process.on('exit', close).on('SIGINT', interrupt).on('SIGTERM', interrupt)
    this.#cleanUps.push(() => process.off('exit', close).off('SIGINT', interrupt).off('SIGTERM', interrupt))
    this.#removeAtClose(this.#folder)
    this.#software = options.sharedDisk ? undefined : installSoftware(join(this.#folder, 'bin'), options)
    appendFileSync(this.#hostsFile, '127.0.0.1 localhost\n')
    this.#switch = this.#addNamespace('switch')
    ip(`-n ${this.#switch} link add lan up type bridge mcast_snooping 0`)
  }

  /** Adds a host. The first has the address 10.77.0.1, the second 10.77.0.2, and so on. */
  addHost(name: string, { megabits, diskMegabytes }: HostOptions = {}): Host {
    const number = this.#hosts.length + 1
    const port = { namespace: this.#switch, device: `port${number}` }
    if (diskMegabytes !== undefined) this.#mountDisk(join(this.#folder, String(number)), diskMegabytes)
    const host = this.#createHost(String(number), name, `10.77.0.${number}`, port)
    this.#hosts.push(host)
    ip(`-n ${this.#switch} link set ${port.device} master lan`)
    ip(`-n ${host.namespace} route add default dev eth0`)
    appendFileSync(this.#hostsFile, `${host.address} ${name}\n`)
    if (megabits !== undefined) host.limit(megabits)
    return host
  }

  /** Adds a router that masquerades, and returns a host behind it. @param subnet - the first three numbers of the host's address */
  addHome(name: string, subnet: string, { randomPorts = false, refuses = false, forwards }: Router = {}): Host {
    const { namespace: router } = this.addHost(`${name}-router`)
    const host = this.#createHost(`${this.#hosts.length}-home`, name, `${subnet}.2`, { namespace: router, device: 'home' })
    ip(`-n ${router} address add ${subnet}.1/24 dev home`)
    ip(`-n ${host.namespace} route add default via ${subnet}.1`)
    const mapping = forwards === undefined ? '' : `iifname eth0 tcp dport ${forwards.from} dnat to ${subnet}.2:${forwards.to};`
    const rules = `table ip router {
      chain translate { type nat hook postrouting priority 100; oifname eth0 masquerade ${randomPorts ? 'fully-random' : ''}; }
      chain forwarded { type nat hook prerouting priority -100; ${mapping} }
      chain forward { type filter hook forward priority 0; ct status dnat accept; iifname eth0 ct state new drop; }
      chain input { type filter hook input priority 0; iifname eth0 ct state new ${refuses ? 'accept' : 'drop'}; }
    }\n`
    ip(`netns exec ${router} tee /proc/sys/net/ipv4/ip_forward`, '1')
    ip(`netns exec ${router} nft -f -`, rules)
    return host
  }

  /**
   * Silently drops the packets that a host sends or receives, until {@link heal} is called.
   *
   * @param match - an nftables expression that selects the packets, such as `meta length > 1400`; the default is all of them
   */
  drop(host: Host, match = ''): void {
    // The switch drops them, so the sender gets no error from its own kernel.
    const chains = this.#hosts.map(({ port: { device } }) => {
      const selector = device === host.port.device ? '' : `ip daddr ${host.address}`
      return `chain ${device} { type filter hook ingress device ${device} priority 0; ${selector} ${match} drop; }`
    })
    ip(`netns exec ${this.#switch} nft -f -`, `table netdev ${host.port.device} {\n${chains.join('\n')}\n}\n`)
  }

  /** Removes the rules that {@link drop} added for a host. */
  heal(host: Host): void {
    ip(`netns exec ${this.#switch} nft delete table netdev ${host.port.device}`)
  }

  /** Kills the processes on all hosts, and deletes the hosts with their files. */
  close(): void {
    while (this.#cleanUps.length > 0) this.#cleanUps.pop()!()
  }

  #createHost(id: string, name: string, address: string, port: Port): Host {
    const sharedMemory = `/dev/shm/${basename(this.#folder)}-${id}`
    this.#removeAtClose(sharedMemory)
    const shared = this.#software && { paths: this.#software.paths, hostsFile: this.#hostsFile }
    const disk = new Disk(join(this.#folder, id), sharedMemory, shared)
    const namespace = this.#addNamespace(id)
    ip(`link add eth0 netns ${namespace} type veth peer name ${port.device} netns ${port.namespace}`)
    ip(`-n ${port.namespace} link set ${port.device} up`)
    ip(`-n ${namespace} address add ${address}/24 dev eth0`)
    for (const device of ['lo', 'eth0']) ip(`-n ${namespace} link set ${device} up`)
    return new Host({ name, namespace, address, port, disk, env: this.#software?.env ?? {} })
  }

  #addNamespace(id: string): string {
    const namespace = `${basename(this.#folder)}-${id}`
    ip(`netns add ${namespace}`)
    this.#cleanUps.push(() => {
      signalAll(namespace, 'SIGKILL')
      ip(`netns delete ${namespace}`)
    })
    return namespace
  }

  #mountDisk(folder: string, megabytes: number): void {
    mkdirSync(folder)
    execFileSync('mount', ['-t', 'tmpfs', '-o', `size=${megabytes}m`, 'tmpfs', folder])
    this.#cleanUps.push(() => execFileSync('umount', ['--lazy', folder]))
  }

  #removeAtClose(folder: string): void {
    this.#cleanUps.push(() => rmSync(folder, { recursive: true, force: true, maxRetries: 10 }))
  }
}
