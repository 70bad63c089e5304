// A warm trainer on a real node: its restart, its stacks, and the flag that turns spares off.
import { existsSync, mkdirSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { ProcessTable } from '../../../../native/index.ts'
import { Cluster, until, Watch } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')

const SCRIPT = `import os, sys, time
import torch
import gradmesh

def wait_for_test():
    open(sys.argv[1] + "/.waiting", "w").close()
    while not os.path.exists(sys.argv[1] + "/go"):
        time.sleep(0.05)

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(1):
    for step in job.steps(torch.utils.data.DataLoader(torch.randn(8, 2), batch_size=4)):
        for batch in step:
            model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        wait_for_test()
`

async function startJob(t: Test, flags: string[]) {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const machine = { address: '127.0.0.1', enter: [], env: { GRADMESH_WARM_START: '' } }
  const node = await cluster.join('a', ['--python', python, ...flags], machine)
  const at = (name: string) => join(cluster.folder, name)
  mkdirSync(at('project'))
  writeFileSync(at('project/train.py'), SCRIPT)
  const { child, output } = cluster.command(['train', at('project/train.py'), '--node', at('a'), '--out', at('run'), '--', cluster.folder])
  const waits = () =>
    until('the script to wait', () => {
      if (child.exitCode !== null) throw new Error(output())
      return existsSync(at('.waiting'))
    })
  const finish = async (): Promise<void> => {
    writeFileSync(at('go'), '')
    t.equal(await until('the command to end', () => child.exitCode ?? undefined), 0, output())
  }
  await waits()
  const [{ job, pid }] = (await node.client.status()).trainers
  const restart = async (): Promise<void> => {
    rmSync(at('.waiting'))
    process.kill(pid, 'SIGKILL')
    await waits()
  }
  return { node, job, restart, finish, watch: new Watch(node.client, job) }
}

t.test("a restarted trainer takes the spare, whose stacks are then the job's", { skip }, async t => {
  const { node, job, restart, finish, watch } = await startJob(t, [])
  await restart()
  await watch.event('a warm start', event => event.type === 'log' && /^warm start: .* first 5 imports$/.test(event.message))
  t.match(JSON.stringify((await node.client.stacks(job)).stacks), 'wait_for_test')
  const [{ pid }] = (await node.client.status()).trainers
  t.same(await new ProcessTable().families([pid]), [[pid]], "Python is not the trainer's child")
  await finish()
  await until('the next spare', async () => (await node.client.status()).spares?.length === 1)
})

t.test('with --no-warm-start, a node starts no spare', { skip }, async t => {
  const { node, restart, finish, watch } = await startJob(t, ['--no-warm-start'])
  await restart()
  await finish()
  await watch.over
  t.notMatch(JSON.stringify(watch.events), /(warm|cold) start/)
  t.same((await node.client.status()).spares, [])
})
