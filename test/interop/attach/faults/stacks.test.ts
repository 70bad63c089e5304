// starts processes
import { existsSync } from 'node:fs'
import t from 'tap'
import { Network, networkUnavailable, startNode } from '../../../hosts/index.ts'
import { until } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const python = findPython('torch')
const skip = networkUnavailable() ?? python.skip

/** The odd rank deadlocks in native code that holds the GIL. */
const RANKS = `import ctypes, os, time
def hält():
    mutex = ctypes.create_string_buffer(64)
    for _ in range(2): ctypes.PyDLL(None).pthread_mutex_lock(mutex)
def waits():
    time.sleep(600)
open("/tmp/ready" + os.environ["RANK"], "w").close()
hält() if os.environ["RANK"] == "1" else waits()
`

const ATTACHED = `import os, time, torch, gradmesh
def read_from_stale_mount():
    while os.path.exists("/tmp/hang"): time.sleep(1)
def kernel():
    if os.path.exists("/tmp/crash"): os.abort()
class Samples:
    def __len__(self): return 120_000
    def __getitem__(self, index):
        read_from_stale_mount()
        return torch.ones(1)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(1):
    for step in job.steps(torch.utils.data.DataLoader(Samples(), 12, num_workers=1)):
        for x in step:
            time.sleep(0.1)
            kernel()
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
`

t.test('a job shows where it is stuck', { skip }, async t => {
  const host = new Network(t, { python: python.path }).addHost('a')
  await startNode(host, ['--cpus', '3', '--python'])
  host.write({ 'ranks/ranks.py': RANKS, 'attached/train.py': ATTACHED })

  await t.test('mesh doctor groups equal stacks, and shows the odd one first', async t => {
    await host.output('mesh run --nproc-per-node 3 --detach --name ranks ranks.py', { cwd: 'ranks' })
    await until('the ranks', () => [0, 1, 2].every(rank => existsSync(host.path(`/tmp/ready${rank}`))))
    const text = await host.output('mesh doctor ranks')
    t.match(text, /is in\n {2}hält \(\/home\/user\/ranks\/ranks.py:4\)\n {2}<module> .*:8\)\n\n.*, .* are in\n {2}waits \(.*:6\)/)
    const [first] = (await host.output('mesh doctor ranks --json')).split('\n')
    t.same(Object.keys(JSON.parse(first)), ['type', 'job', 'of', 'frames'])
    await host.output('mesh stop ranks')
    t.match(await host.output('mesh doctor ranks'), /stopped.*\nthe job has no Python process/)
    t.equal((await host.run('mesh doctor ranks --gpu')).code, 2)
  })

  await t.test('the warning, the timeout and a native crash have the stack', async t => {
    const job = host.start('mesh train train.py --trainers 1 --step-timeout 36s', { cwd: 'attached' })
    await job.waitFor(/step \d\d/)
    host.write({ '/tmp/hang': '' })
    await job.waitFor(/was still .* after 36 s/)
    t.equal(job.output().match(/a loader worker of .* is in read_from_stale_mount \(\S+train.py:3\)/g)?.length, 2, job.output())
    await host.output('mv /tmp/hang /tmp/crash')
    await job.waitFor(/train.py", line 5 in kernel/)
    t.notMatch(job.output(), /Extension modules/)
  })
})
