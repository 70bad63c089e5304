// Hosts that are far apart. A small program delays their packets, because many kernels lack netem. It needs TUN devices and a C compiler.
import { execFileSync } from 'node:child_process'
import { existsSync } from 'node:fs'
import { join } from 'node:path'
import { Command } from './command.ts'
import type { Host } from './host.ts'
import { ip } from './ip.ts'
import { Network } from './network.ts'

export interface Link {
  hosts: number
  /** The rate at which each host can send. There is no limit if it is absent. */
  megabits?: number
  /** The delay in each direction. */
  delayMs: number
  /** The TCP congestion control. The default is the system's. */
  congestion?: string | undefined
}

/** Runs `use` with hosts on such a link, which share this machine's disk. The emulator is compiled into the folder `scratch`. */
export async function withLink<T>(link: Link, scratch: string, use: (hosts: Host[]) => Promise<T>): Promise<T> {
  const program = join(scratch, 'long-link')
  if (!existsSync(program)) execFileSync('cc', ['-O2', join(import.meta.dirname, 'long-link.c'), '-o', program])
  const network = new Network(undefined, { sharedDisk: true })
  try {
    const hosts = Array.from({ length: link.hosts }, (_, i) => network.addHost(`host${i + 1}`))
    const middle = network.addHost('emulator')
    await new Command([...middle.enter, program, ...[link.hosts, link.megabits ?? 0, link.delayMs].map(String)]).waitFor(/^ready$/m)
    // A device of the emulator replaces each host's cable to the switch.
    for (const [i, { namespace, address }] of hosts.entries()) {
      ip(`-n ${namespace} link delete eth0`)
      ip(`-n ${middle.namespace} link set wire${i} netns ${namespace}`)
      ip(`-n ${namespace} link set wire${i} name eth0`)
      ip(`-n ${namespace} address add ${address}/24 dev eth0`)
      // The long queue keeps the kernel from dropping packets while the emulator waits for a core.
      ip(`-n ${namespace} link set eth0 txqueuelen 10000 up`)
      if (link.congestion) ip(`-n ${namespace} route replace 10.77.0.0/24 dev eth0 congctl ${link.congestion}`)
    }
    return await use(hosts)
  } finally {
    network.close()
  }
}
