// Runs a node in the background as a user without root, with the commands of docs/deploy/mesh.md.
import { readdirSync, readFileSync, statSync } from 'node:fs'
import t from 'tap'
import { ControlClient } from '../../../cli/control/client.ts'
import { HOME, Network, networkUnavailable } from '../../hosts/index.ts'

const BASE = '.local/state/gradmesh'
const LOG = `${BASE}/node/node.log`

t.test("an invite does not stay in the machine's list of processes", { skip: networkUnavailable() }, async t => {
  const network = new Network(t)
  const [a, b] = [network.addHost('a'), network.addHost('b')]
  const [, invite] = /--invite (gm\S+)/.exec(await a.output('mesh join --cpus 0 --detach'))!
  await b.output(`mesh join --cpus 0 --detach --invite ${invite}`)
  await b.start(['mesh', 'join', '--cpus', '0', '--state-dir', 'second', `--invite=${invite}`]).waitFor(/has joined the mesh/)
  const processes = await b.output('cat /proc/[0-9]*/cmdline 2>/dev/null; true')
  t.match(processes, 'mesh join --cpus 0 --state-dir second')
  t.notMatch(processes, invite!)
})

t.test('a detached node outlives its terminal, starts at boot, and stops on request', { skip: networkUnavailable() }, async t => {
  const host = new Network(t).addHost('a')
  const client = new ControlClient(host.path(`${BASE}/node/control.sock`))

  t.match(await host.run('mesh join --detach --key missing.key'), { code: 2, text: /^error: .*missing\.key.*\n$/ })
  t.notMatch(readdirSync(host.path(BASE)).join(), '.log', 'a start that fails leaves no log behind')

  // The shell kills its whole process group, and the terminal then closes.
  const { text } = await host.run(['script', '--quiet', '--command', 'mesh join --cpus 1 --detach; kill -KILL 0', '/dev/null'])
  t.match(text, /--invite gm/)
  t.match(text, `${HOME}/${LOG}`)
  const { peer, mesh } = await client.status()
  t.match(host.read(LOG), /^\d{4}-\S+Z .*has created a mesh/m)
  t.equal(statSync(host.path(LOG)).mode & 0o777, 0o600)

  host.powerOff()
  host.powerOn()
  const manual = readFileSync(new URL('../../../docs/deploy/mesh.md', import.meta.url), 'utf8')
  const [, line] = /^@reboot (.*)$/m.exec(manual)!
  const launcher = (await host.output('command -v mesh')).trim()
  host.write({ 'node.yaml': 'cpus: 1\n', 'venv/bin/mesh': `#!/bin/sh\nexec '${process.execPath}' '${launcher}' "$@"\n` })
  await host.output('chmod +x venv/bin/mesh')
  // This is the shell and the environment that cron gives a command.
  await host.output(['env', '-i', `HOME=${HOME}`, 'PATH=/usr/bin:/bin', '/bin/sh', '-c', line!])
  t.match(await client.status(), { peer, mesh })
  t.match(host.read(`${LOG}.1`), 'has created a mesh', 'the log from before the power cut is kept')

  t.same(JSON.parse(await host.output('mesh join --stop --json')), { type: 'node-stopped', node: 'node' })
  t.match(host.read(LOG), 'closing the node')
  await t.rejects(client.ping())

  host.write({ 'node.yaml': `cpus: 1\ndetach: true\nstate-dir: ${BASE}/node\n` })
  const lines = (await host.output('mesh join --config node.yaml --json 2>/dev/null')).trim().split('\n')
  t.match(
    lines.map(line => JSON.parse(line)),
    [
      { type: 'joined', peer, mesh },
      { type: 'node-detached', pid: (await client.ping()).pid, log: `${HOME}/${LOG}` }
    ]
  )
  t.match(await host.output('mesh join --config node.yaml --stop'), 'has stopped')

  await host.output('mesh join --config node.yaml 2>&1 | true')
  t.match(await host.output('mesh join --config node.yaml --stop'), 'has stopped', 'the node outlives a reader that closes the pipe')
})
