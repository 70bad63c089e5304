// Checks what is written to a cgroup v2 hierarchy, on a tree of ordinary files. test/interop/short/job-process.test.ts uses the machine's kernel.
import { existsSync, readFileSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import t, { type Test } from 'tap'
import { delegateMemoryController, JobCgroup } from '../../native/index.ts'

const LAUNCHER = process.pid + 1

function machine(t: Test, members: number[], parentName = 'node') {
  const unit = { 'cgroup.controllers': 'cpu memory\n', 'cgroup.subtree_control': '\n', 'cgroup.procs': members.join('\n') }
  const root = t.testdir({
    proc: {
      self: { cgroup: '0::/unit\n', mountinfo: '30 24 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n' },
      [process.pid]: { status: `PPid:\t${LAUNCHER}\n` },
      [LAUNCHER]: { status: 'PPid:\t0\n', comm: parentName }
    },
    sys: { fs: { cgroup: { unit } } }
  })
  return { root, unit: join(root, 'sys/fs/cgroup/unit') }
}

t.test("a node that has its cgroup to itself moves into a child, and its jobs become that child's siblings", async t => {
  const { root, unit } = machine(t, [LAUNCHER, process.pid])
  t.equal(JobCgroup.create(1e9, root), undefined, 'a child would have no memory controller yet')
  delegateMemoryController(root)
  t.equal(readFileSync(join(unit, 'gradmesh-node/cgroup.procs'), 'utf8'), String(process.pid))
  t.equal(readFileSync(join(unit, 'cgroup.subtree_control'), 'utf8'), '+memory')
  writeFileSync(join(unit, 'cgroup.subtree_control'), 'memory\n')
  writeFileSync(join(root, 'proc/self/cgroup'), '0::/unit/gradmesh-node\n')
  const job = JobCgroup.create(1e9, root)!
  t.equal(dirname(job.path), unit)
  t.equal(readFileSync(join(job.path, 'memory.max'), 'utf8'), '1000000000')
  writeFileSync(join(job.path, 'memory.events'), 'max 0\noom 0\noom_kill 1\n')
  t.notOk(job.hasExceededLimit(), 'the whole machine ran out of memory')
  writeFileSync(join(job.path, 'memory.events'), 'max 12\noom 1\noom_kill 1\n')
  t.ok(job.hasExceededLimit())
})

for (const [what, members, parent] of [
  ['another program', [process.pid, LAUNCHER + 1], 'node'],
  ["the user's shell", [process.pid, LAUNCHER], 'bash']
] as const) {
  t.test(`a cgroup that the node shares with ${what} is left alone`, async t => {
    const { root, unit } = machine(t, [...members], parent)
    delegateMemoryController(root)
    t.notOk(existsSync(join(unit, 'gradmesh-node')))
  })
}
