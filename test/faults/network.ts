// A local network for tests. Each host is a network namespace with its own hostname, and a bridge in one more namespace connects them, so no
// packet leaves the test.
import { execFileSync } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import type { Machine } from '../processes/cluster.ts'

export interface Host extends Machine {
  /** The hostname. */
  name: string
  namespace: string
}

/** How a home router differs from the usual one, which keeps source ports and silently drops what it has not asked for. */
export interface Router {
  /** It maps each connection to a random port. */
  randomPorts?: boolean
  /** It answers an unexpected connection with a reset. */
  refuses?: boolean
}

function run(program: string, args: string[], input?: string): void {
  execFileSync(program, args, { input, stdio: ['pipe', 'ignore', 'pipe'] })
}

/** Returns why a test network cannot be created on this machine, for tap's `skip` option, or undefined if it can. */
export function networkUnavailable(): string | undefined {
  if (process.getuid?.() !== 0) return 'only root can create network namespaces'
  try {
    run('ip', ['-Version'])
    run('unshare', ['--net', '--uts', 'nft', 'list', 'ruleset'])
    return undefined
  } catch {
    return 'this test needs network namespaces, iproute2 and nftables'
  }
}

export class Network {
  readonly #prefix = `gm-${randomBytes(4).toString('hex')}`
  readonly #switch = `${this.#prefix}-switch`
  readonly #hosts: Host[] = []
  readonly #homes: string[] = []

  /** Creates an empty network, which is deleted when the test ends. */
  constructor(t: { teardown(cleanUp: () => void): void }) {
    run('ip', ['netns', 'add', this.#switch])
    t.teardown(() => {
      const namespaces = [...this.#homes, ...this.#hosts.map(host => host.namespace), this.#switch]
      for (const namespace of namespaces) run('ip', ['netns', 'delete', namespace])
    })
    run('ip', ['-n', this.#switch, 'link', 'add', 'lan', 'up', 'type', 'bridge', 'mcast_snooping', '0'])
  }

  /** Adds a host whose only interfaces are `lo` and `eth0`. Pass it to `Cluster.join`. */
  addHost(name: string): Host {
    const number = this.#hosts.length + 1
    const namespace = `${this.#prefix}-${number}`
    const address = `10.77.0.${number}`
    const enter = ['ip', 'netns', 'exec', namespace, 'unshare', '--uts', 'sh', '-c', 'hostname "$0" && exec "$@"', name]
    const host = { name, namespace, address, enter }
    run('ip', ['netns', 'add', namespace])
    this.#hosts.push(host)
    run('ip', ['link', 'add', 'eth0', 'netns', namespace, 'type', 'veth', 'peer', 'name', `port${number}`, 'netns', this.#switch])
    run('ip', ['-n', this.#switch, 'link', 'set', `port${number}`, 'master', 'lan', 'up'])
    run('ip', ['-n', namespace, 'address', 'add', `${address}/24`, 'dev', 'eth0'])
    for (const device of ['lo', 'eth0']) run('ip', ['-n', namespace, 'link', 'set', device, 'up'])
    run('ip', ['-n', namespace, 'route', 'add', 'default', 'dev', 'eth0'])
    return host
  }

  /** Adds a router that masquerades, and returns a host behind it. @param subnet - the first three numbers of the host's address */
  addHome(name: string, subnet: string, { randomPorts = false, refuses = false }: Router = {}): Host {
    const router = this.addHost(`${name}-router`)
    const namespace = `${router.namespace}-home`
    const address = `${subnet}.2`
    const ip = (command: string) => run('ip', command.split(' '))
    ip(`netns add ${namespace}`)
    this.#homes.push(namespace)
    ip(`link add eth0 netns ${namespace} type veth peer name home netns ${router.namespace}`)
    ip(`-n ${router.namespace} address add ${subnet}.1/24 dev home`)
    ip(`-n ${router.namespace} link set home up`)
    ip(`-n ${namespace} address add ${address}/24 dev eth0`)
    for (const device of ['lo', 'eth0']) ip(`-n ${namespace} link set ${device} up`)
    ip(`-n ${namespace} route add default via ${subnet}.1`)
    const rules = `table ip router {
      chain translate { type nat hook postrouting priority 100; oifname eth0 masquerade ${randomPorts ? 'fully-random' : ''}; }
      chain forward { type filter hook forward priority 0; iifname eth0 ct state new drop; }
      chain input { type filter hook input priority 0; iifname eth0 ct state new ${refuses ? 'accept' : 'drop'}; }
    }\n`
    run('ip', ['netns', 'exec', router.namespace, 'sh', '-c', 'echo 1 > /proc/sys/net/ipv4/ip_forward && nft "$0"', rules])
    return { name, namespace, address, enter: router.enter.with(3, namespace).with(-1, name) }
  }

  /** Returns the kernel's counts of the bytes that a host's interface has received and sent, including all headers. */
  traffic(host: Host): { received: number; sent: number } {
    const output = execFileSync('ip', ['-n', host.namespace, '-json', '-statistics', 'link', 'show', 'eth0'], { encoding: 'utf8' })
    const [{ stats64 }] = JSON.parse(output)
    return { received: stats64.rx.bytes, sent: stats64.tx.bytes }
  }

  /**
   * Silently drops the packets that a host sends or receives, until {@link heal} is called.
   *
   * @param match - an nftables expression that selects the packets, such as `meta length > 1400`; the default is all of them
   */
  drop(host: Host, match = ''): void {
    // The switch drops them, so the sender gets no error from its own kernel.
    const port = `port${this.#hosts.indexOf(host) + 1}`
    const ports = this.#hosts.map((_, i) => `port${i + 1}`)
    const chains = ports.map(device => {
      const selector = device === port ? '' : `ip daddr ${host.address}`
      return `chain ${device} { type filter hook ingress device ${device} priority 0; ${selector} ${match} drop; }`
    })
    run('ip', ['netns', 'exec', this.#switch, 'nft', '-f', '-'], `table netdev ${port} {\n${chains.join('\n')}\n}\n`)
  }

  /** Gives a host another address, as a new DHCP lease would. */
  renumber(host: Host, address: string): void {
    run('ip', ['-n', host.namespace, 'address', 'flush', 'dev', 'eth0', 'scope', 'global'])
    run('ip', ['-n', host.namespace, 'address', 'add', `${address}/24`, 'dev', 'eth0'])
    run('ip', ['-n', host.namespace, 'route', 'replace', 'default', 'dev', 'eth0'])
    host.address = address
  }

  /** Removes the rules that {@link drop} added for a host. */
  heal(host: Host): void {
    run('ip', ['netns', 'exec', this.#switch, 'nft', 'delete', 'table', 'netdev', `port${this.#hosts.indexOf(host) + 1}`])
  }
}
