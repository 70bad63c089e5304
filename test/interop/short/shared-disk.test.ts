// Two nodes on one disk, on which a script writes outside its project.
import { existsSync, globSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended, until } from '../../processes/cluster.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch')
t.setTimeout(300_000)

const SCRIPT = `import os, shutil, sys, tempfile, time, torch, gradmesh
out, pause = sys.argv[1:]
shutil.rmtree(out, ignore_errors=True)
os.makedirs(out)
log = open(f"{out}/log.csv", "w", buffering=1)
log.write("epoch\\n")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(200):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(8, 4), 4)):
        for x in step:
            model(x).mean().backward()
        optimizer.step()
        time.sleep(0.2 * os.path.exists(pause))
    log.write(f"{epoch}\\n")
    if job.is_main:
        torch.save(epoch, f"{out}/{epoch}.pt")
torch.save(model.state_dict(), os.path.join(tempfile.mkdtemp(), "model.pt"))
`

t.test('a trainer that joins and then takes over leaves the files that plain Python leaves', { skip }, async t => {
  t.setTimeout(290_000)
  const cluster = await Cluster.create(t)
  const at = (name: string) => join(cluster.folder, name)
  mkdirSync(at('project'))
  writeFileSync(at('project/train.py'), SCRIPT)
  writeFileSync(at('pause'), '')
  const first = await cluster.join('a', ['--python', python])
  const train = ['train', 'train.py', '--node', at('a'), '--out', at('run'), '--', at('out'), at('pause')]
  const { child, output } = cluster.command(train, {}, ['env', '-C', at('project')])
  const rows = () => readFileSync(at('out/log.csv'), 'utf8').split('\n').length
  await until('the first epochs', () => existsSync(at('out/2.pt')), 120_000)
  const [{ job }] = await first.client.jobs()
  const second = await cluster.join('b', ['--python', python])
  await until('the second trainer', async () => (await first.client.job(job)).members.length === 2, 120_000)
  const joinedAt = rows()
  await until('epochs of both', () => rows() > joinedAt + 2)
  await first.client.drain(first.peer)
  await until('the first trainer has left', async () => (await second.client.job(job)).members.length === 1)
  rmSync(at('pause'))
  await ended(child)
  t.equal(child.exitCode, 0, output())
  t.equal(globSync('outside-files/TMPDIR/*/model.pt', { cwd: at('run') }).length, 1, 'a model in the temporary folder is kept')
  const epochs = Array.from({ length: 200 }, (_, epoch) => epoch)
  t.equal(readFileSync(at('out/log.csv'), 'utf8'), `epoch\n${epochs.join('\n')}\n`)
  t.same(readdirSync(at('out')).sort(), ['log.csv', ...epochs.map(epoch => `${epoch}.pt`)].sort())
})
