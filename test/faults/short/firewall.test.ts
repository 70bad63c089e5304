// Joins a member whose firewall blocks its port, and follows the error's advice.
import { execFileSync } from 'node:child_process'
import t from 'tap'
import { type Host, Network, networkUnavailable, startNode } from '../../hosts/index.ts'

/** Blocks incoming TCP connections, except to the ports that are listed. */
function setFirewall({ namespace }: Host, verdict: string, open = '22'): void {
  const rules = `iif lo accept; ct state established accept; tcp dport { ${open} } accept; meta l4proto tcp ${verdict};`
  const input = `flush ruleset\ntable inet firewall { chain input { type filter hook input priority 0; ${rules} }; }\n`
  execFileSync('ip', ['netns', 'exec', namespace, 'nft', '-f', '-'], { input })
}

t.test('a join that a firewall blocks names the port, and its advice works', { skip: networkUnavailable() }, async t => {
  const network = new Network(t)
  const [a, b] = [network.addHost('a'), network.addHost('b')]
  const member = await startNode(a)
  const [, port] = /\/tcp\/(\d+)/.exec((await member.client.status()).addresses.find(address => address.includes(a.address))!)!
  const join = ['mesh', 'join', '--cpus=1', '--no-mdns', '--invite', await member.client.invite({ ttl: 600_000 })]

  let advice = ''
  // These are the defaults of firewalld and of ufw.
  for (const verdict of ['reject with icmpx admin-prohibited', 'drop']) {
    setFirewall(a, verdict)
    const result = await b.run(join)
    t.match(result, { code: 1, text: new RegExp(`^error: .*a firewall probably blocks TCP port .*\\b${port}\\b`, 'm') }, verdict)
    advice = result.text
  }

  await member.command.interrupt()
  const [flags, control] = /--listen \S+\/(\d+)/.exec(advice)!
  for (const host of [a, b]) setFirewall(host, 'drop', control)
  const restarted = await startNode(a, flags.split(' '))
  const joined = await startNode(b, flags.split(' '), { invitedBy: restarted })
  t.equal((await joined.client.status()).mesh, (await restarted.client.status()).mesh)
})
