// Reads the counters of CPU time and network traffic that Linux keeps. The files are described in proc(5).
import { existsSync } from 'node:fs'
import { join } from 'node:path'
import { cgroupsOf, cpuQuotaOf, readOrEmpty } from './resource-limits.ts'

/** The unit of /proc/stat, whatever the kernel's own tick is. */
const TICKS_PER_SECOND = 100

/** Totals, of which only the differences mean something. A part is absent if the system does not report it. */
export interface Activity {
  /** The cores that this process may use, and the time for which any process has kept them busy. */
  cpu?: { cores: number; busySeconds: number }
  network?: { receivedBytes: number; sentBytes: number }
}

/** @param root - the folder that holds `proc` and `sys` */
export function readActivity(root: string = '/'): Activity {
  const allowed = allowedCores(root)
  return { cpu: quotaBelow(allowed?.cores ?? Infinity, root) ?? allowed, network: traffic(root) }
}

function allowedCores(root: string): Activity['cpu'] {
  const list = /^Cpus_allowed_list:\s*(\S+)/m.exec(readOrEmpty(root, 'proc/self/status'))?.[1]
  const ranges = list?.split(',').map(range => range.split('-').map(Number))
  const total = { cores: 0, busySeconds: 0 }
  for (const [, fields] of readOrEmpty(root, 'proc/stat').matchAll(/^cpu(\d.*)$/gm)) {
    const [core, user, nice, system, _idle, _waiting, interrupts, softInterrupts] = fields.split(/ +/).map(Number)
    if (ranges !== undefined && !ranges.some(([first, last = first]) => first <= core && core <= last)) continue
    total.cores++
    total.busySeconds += (user + nice + system + interrupts + softInterrupts) / TICKS_PER_SECOND
  }
  return total.cores === 0 ? undefined : total
}

/** A container can have used up its quota on a machine that is almost idle, so the cgroup with the tightest quota counts. */
function quotaBelow(cores: number, root: string): Activity['cpu'] {
  const limited = cgroupsOf('cpu', root).filter(cgroup => cpuQuotaOf(cgroup) < cores)
  const [cgroup] = limited.sort((a, b) => cpuQuotaOf(a) - cpuQuotaOf(b))
  if (cgroup === undefined) return undefined
  const busySeconds =
    cgroup.version === 2
      ? Number(/^usage_usec (\d+)/m.exec(readOrEmpty(cgroup.path, 'cpu.stat'))?.[1]) / 1e6
      : Number.parseInt(readOrEmpty(cgroup.path, 'cpuacct.usage'), 10) / 1e9
  return Number.isNaN(busySeconds) ? undefined : { cores: cpuQuotaOf(cgroup), busySeconds }
}

/** Bridges, bonds and tunnels repeat the bytes of a network card, so they count only where there is none, as in a container. */
function traffic(root: string): Activity['network'] {
  const rows = [...readOrEmpty(root, 'proc/net/dev').matchAll(/^ *([^\s:]+): *(\d+)(?: +\d+){7} +(\d+)/gm)]
  if (rows.length === 0) return undefined
  const external = rows.filter(([, name]) => name !== 'lo')
  const cards = external.filter(([, name]) => existsSync(join(root, 'sys/class/net', name, 'device')))
  const total = { receivedBytes: 0, sentBytes: 0 }
  for (const [, , received, sent] of cards.length > 0 ? cards : external) {
    total.receivedBytes += Number(received)
    total.sentBytes += Number(sent)
  }
  return total
}
