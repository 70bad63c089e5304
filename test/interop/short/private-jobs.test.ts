// What a node with Python gives away of a job, and for how long.
import { join } from 'node:path'
import t from 'tap'
import { createHost, createIdentity, savedAuthority } from '../../../mesh/index.ts'
import { startNode } from '../../../node/index.ts'
import { until } from '../../processes/cluster.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython()
const listen = ['/ip4/127.0.0.1/tcp/0']

t.test('a node with Python', { skip }, async t => {
  const script =
    'import os, sys; print(sys.argv[1:], [os.environ.get(name) for name in ("WANDB_API_KEY", "LAB_TOKEN")] == [None, "for-all"])'
  const folder = t.testdir({ project: { 'show.py': script } })
  Object.assign(process.env, { WANDB_API_KEY: 'of-the-owner', LAB_TOKEN: 'for-all' })
  const node = await startNode({ stateDir: join(folder, 'node'), cpus: 1, listen, mdns: false, python, passEnv: ['LAB_TOKEN'] })
  t.teardown(() => node.close())

  await t.test("keeps its owner's token from a job, and the job's token from those who look at it", async t => {
    const spec = { kind: 'script', project: join(folder, 'project'), script: 'show.py', args: ['--api-key', 'xyzzy'] }
    const { job } = await node.submit(spec as never)
    const shown = JSON.stringify([await Array.fromAsync(node.follow(job)), await node.jobs()])
    t.match(shown, "['--api-key', '***'] True")
    t.notMatch(shown, 'xyzzy')
  })

  await t.test('admits the link of mesh python only until its job ends', async t => {
    const identity = createIdentity()
    const waiting = { kind: 'spread', trainers: 1, where: { room: 'none' }, wait: true }
    const { job } = await node.submit({ ...waiting, script: 'train.py', pythonVersion: '3.11', link: identity.peer } as never)
    const { mesh, certificate } = (await node.spread!(job, { certify: true })).admission!
    const authority = savedAuthority(identity, mesh, Buffer.from(certificate, 'base64'))
    const { issued, expiry } = authority.chain()!.leaf
    t.ok(expiry - issued <= 600_000)
    const link = await createHost({ authority, listen })
    t.teardown(() => link.stop())
    const { addresses } = await node.status()
    await link.connect(node.peer, addresses)
    await node.spread!(job, { end: 'done' })
    await until('the node hangs up', async () => link.peers().length === 0)
    await t.rejects(link.connect(node.peer, addresses), /has ended/)
  })
})
