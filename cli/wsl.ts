// Warns of an invite from WSL2, whose default network only its own Windows machine can reach.
import { spawnSync } from 'node:child_process'
import { readFileSync } from 'node:fs'
import { networkInterfaces } from 'node:os'
import type { MemberStatus } from '../node/service-types.ts'

/** The interfaces that end inside the Windows machine. Any other one may belong to a VPN. */
const INNER_INTERFACE = /^(lo|eth0|docker\d+|br-\w+)$/
const WSLINFO_TIMEOUT_MS = 3000

/** Whether this is WSL2 with its default network, in which Windows translates its addresses. */
export function isBehindWindows(): boolean {
  try {
    if (!/microsoft-standard|WSL2/.test(readFileSync('/proc/sys/kernel/osrelease', 'utf8'))) return false
  } catch {
    // A system without that file is not Linux.
    return false
  }
  // The releases of WSL that lack this program have only the default network.
  const { status, stdout } = spawnSync('wslinfo', ['--networking-mode'], { encoding: 'utf8', timeout: WSLINFO_TIMEOUT_MS })
  return status !== 0 || stdout.trim() === 'nat'
}

/** Returns a warning if the members listen on WSL2's network, and none has an address outside it. */
export function wslWarning(members: Pick<MemberStatus, 'state' | 'addresses'>[], interfaces = networkInterfaces()): string | undefined {
  const hosts = members.flatMap(({ state, addresses }) => (state === 'alive' ? addresses.map(address => address.split('/')[2]!) : []))
  const inner = Object.entries(interfaces).flatMap(([name, entries = []]) => (INNER_INTERFACE.test(name) ? entries : []))
  const own = interfaces['eth0']?.find(({ family, address }) => family === 'IPv4' && hosts.includes(address))?.address
  if (own === undefined || !hosts.every(host => inner.some(({ address }) => address === host))) return undefined
  return (
    'this node runs in WSL2, where other machines cannot reach it. Join it to a mesh that another machine has created, or forward one port: ' +
    `in Windows, run netsh interface portproxy add v4tov4 listenport=4001 connectaddress=${own} connectport=4001 and allow that port in ` +
    'the firewall; then restart this node with mesh join --listen /ip4/0.0.0.0/tcp/4001 --announce /ip4/WINDOWS_ADDRESS/tcp/4001, ' +
    'and run mesh invite (docs/deploy/nat.md)'
  )
}
