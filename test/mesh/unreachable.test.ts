import type { networkInterfaces } from 'node:os'
import t from 'tap'
import { wslWarning } from '../../cli/wsl.ts'
import { unreachableAdvice } from '../../mesh/unreachable.ts'

const interfacesOf = (cidrs: Record<string, string>): ReturnType<typeof networkInterfaces> =>
  Object.fromEntries(
    Object.entries(cidrs).map(([name, cidr]) => [
      name,
      [{ address: cidr.split('/')[0]!, cidr, family: 'IPv4', netmask: '', mac: '', internal: name === 'lo' }]
    ])
  )
const at = (...hosts: string[]): string[] => hosts.map(host => `/ip4/${host}/tcp/41234`)

t.test('a failed join names a forwarded port only for private addresses, and first if they are of another network', async t => {
  const advice = (hosts: string[]) => unreachableAdvice(at(...hosts), at(...hosts), interfacesOf({ eth0: '192.168.1.5/24' }))
  t.match(
    advice(['172.20.1.2', '127.0.0.1']),
    /^they are private.*forward one TCP port.*--announce .*firewall probably blocks TCP port 41234/
  )
  t.match(advice(['192.168.1.6', '172.17.0.1']), /^if the member is running, a firewall.*forward one TCP port.*--announce/)
  t.notMatch(advice(['8.8.8.8', '172.20.1.2']), /--announce/)
  t.equal(unreachableAdvice(at('127.0.0.1'), []), 'name one that runs with --peer')
})

t.test("an invite from WSL2 gets a warning only if all members' addresses end inside Windows", async t => {
  const interfaces = interfacesOf({ lo: '127.0.0.1/8', eth0: '172.20.1.2/20', docker0: '172.17.0.1/16', tailscale0: '100.64.0.1/32' })
  const warning = (...members: string[][]) =>
    wslWarning(
      members.map(hosts => ({ state: 'alive', addresses: at(...hosts) })),
      interfaces
    )
  t.match(warning(['172.20.1.2', '172.17.0.1', '127.0.0.1']), /connectaddress=172\.20\.1\.2 .*--announce/)
  t.equal(warning(['192.168.1.5', '172.20.1.2']), undefined, 'an announced address')
  t.equal(warning(['172.20.1.2', '100.64.0.1']), undefined, 'a VPN')
  t.equal(warning(['172.20.1.2'], ['192.168.1.6']), undefined, 'a member on another machine')
  t.equal(warning(['127.0.0.1']), undefined, 'a node for this machine alone')
})
