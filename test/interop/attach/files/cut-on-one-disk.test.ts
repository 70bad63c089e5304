// Two machines see one disk, and the link between them fails. Both would write the script's log if each went on alone.
import { existsSync, mkdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Network, networkUnavailable } from '../../../hosts/index.ts'
import { Cluster, ended, until, Watch } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const options = { skip: skip || networkUnavailable(), timeout: 400_000 }
t.setTimeout(options.timeout)
const TIMEOUT_MS = 120_000
const EPOCHS = 200

const SCRIPT = `import os, sys, time, torch, gradmesh
log, slow = sys.argv[1:]
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(${EPOCHS}):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(8, 4), 4)):
        for x in step:
            model(x).mean().backward()
        optimizer.step()
        time.sleep(0.25 * os.path.exists(slow))
    if job.is_main:
        with open(log, "a") as file:
            print(epoch, file=file)
`

t.test('both sides of a cut wait if the script has written to a disk that they share', options, async t => {
  const network = new Network(t, { sharedDisk: true })
  const cluster = await Cluster.create(t)
  const at = (name: string) => join(cluster.folder, name)
  mkdirSync(at('project'))
  writeFileSync(at('project/train.py'), SCRIPT)
  writeFileSync(at('slow'), '')
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  for (const host of [a, b]) await cluster.join(host.name, ['--python', python], host)
  await cluster.members(2)
  const train = ['train', 'train.py', '--node', at('a'), '--out', at('run'), '--', at('log.txt'), at('slow')]
  const { child, output } = cluster.command(train, {}, [...a.enter, 'env', '-C', at('project')])
  const rows = () => (existsSync(at('log.txt')) ? readFileSync(at('log.txt'), 'utf8').trimEnd().split('\n') : [])
  await until('the first epoch', () => rows().length > 0, TIMEOUT_MS)
  const [{ client }] = cluster.nodes
  const [{ job }] = await client.jobs()
  await until('the second trainer', async () => (await client.job(job)).members.length === 2, TIMEOUT_MS)
  const joinedAt = rows().length
  await until('epochs of both', () => rows().length > joinedAt + 4)

  const watches = cluster.nodes.map(node => new Watch(node.client, job))
  network.drop(b)
  for (const watch of watches) await watch.event('the pause', event => event.type === 'paused')
  network.heal(b)
  rmSync(at('slow'))
  await ended(child)
  t.equal(child.exitCode, 0, output())
  t.notMatch(output(), /discarded/)
  t.same(rows().map(Number), [...Array(EPOCHS).keys()])
})
