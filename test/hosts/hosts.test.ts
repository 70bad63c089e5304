// starts processes
import { existsSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { Network, networkUnavailable, startMesh, startNode } from './index.ts'
import { ip } from './ip.ts'

const skip = networkUnavailable()
const BOOT_ID = 'cat /proc/sys/kernel/random/boot_id'

t.test('hosts share their software and nothing else, and their user has no privileges', { skip }, async t => {
  const software = mkdtempSync(join(tmpdir(), 'gm-software-'))
  t.teardown(() => rmSync(software, { recursive: true }))
  writeFileSync(join(software, 'tool'), 'installed')
  const network = new Network(t, { folders: [software] })
  const [a, b] = [network.addHost('a'), network.addHost('b', { diskMegabytes: 1 })]
  for (const path of ['~/mine', '/tmp/mine', '/var/tmp/mine', '/dev/shm/mine']) {
    await a.output(`echo text > ${path}`)
    t.same([await a.output(`cat ${path}`), (await b.run(`cat ${path}`)).code], ['text\n', 1], path)
  }
  for (const command of ['hostname', BOOT_ID]) t.not(await a.output(command), await b.output(command), command)
  t.match(await a.output('whoami && grep CapEff /proc/self/status'), /^user\nCapEff:\s0+\n$/)
  t.equal(await b.output(['cat', `${software}/tool`]), 'installed')
  t.match((await b.run(['touch', `${software}/tool`])).text, /Permission denied/)
  t.match((await b.run('head -c 2M /dev/zero > large')).text, /No space left/)
  a.write({ 'project/data/table': 'first\n' })
  await a.output('echo second >> data/table && mv data/table .', { cwd: 'project' })
  t.equal(a.read('project/table'), 'first\nsecond\n')

  const sleeper = a.start('echo ready && sleep 600')
  await sleeper.waitFor(/ready/)
  network.close()
  t.equal((await sleeper.ended).code, null)
  t.notOk(existsSync(a.path()) || ip('netns list').includes(a.namespace), 'nothing is left')
})

t.test('a power cut is silent, and the node returns after the boot', { skip }, async t => {
  const network = new Network(t)
  const [a, b] = ['a', 'b'].map(name => network.addHost(name, { megabits: 100 }))
  const [, second] = await startMesh([a, b])
  const before = await b.output(`touch /dev/shm/mine && ${BOOT_ID}`)
  await b.start(['node', '-e', 'net.createServer().listen(9000, () => console.log("ready"))']).waitFor(/ready/)
  await a.start('exec 3<>/dev/tcp/b/9000 && echo connected && cat <&3').waitFor(/connected/)
  t.ok(b.traffic().sent > 1000)
  b.powerOff()
  await second.command.ended
  t.match(ip(`netns exec ${a.namespace} ss -Htn dport 9000`), /^ESTAB/)
  b.powerOn()
  t.not(await b.output(BOOT_ID), before)
  t.equal(await b.output('ls /dev/shm'), '')
  t.equal((await startNode(b)).peer, second.peer)
})
