import { mkdirSync, writeFileSync } from 'node:fs'
import { availableParallelism, totalmem } from 'node:os'
import { dirname, join } from 'node:path'
import t, { type Test } from 'tap'
import { availableCores, availableMemory, cgroupLimits, memoryLimit } from '../../native/index.ts'

const GiB = 2 ** 30
const UNLIMITED = { memoryBytes: Infinity, availableBytes: Infinity, cpus: Infinity }
const V1_UNLIMITED = '9223372036854771712'
const V2_MOUNT = '30 24 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate'

function v1Mounts(subtree) {
  return [
    `35 27 0:31 ${subtree} /sys/fs/cgroup/cpuset ro - cgroup cgroup rw,cpuset`,
    `36 27 0:32 ${subtree} /sys/fs/cgroup/cpu,cpuacct ro master:11 - cgroup cgroup rw,cpu,cpuacct`,
    `37 27 0:33 ${subtree} /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory`,
    '38 27 0:34 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw'
  ].join('\n')
}

/** Reads the limits from a tree with these files below /sys/fs/cgroup. */
function limitsOf(t: Test, cgroup: string, mountinfo: string, files: Record<string, string | number>) {
  const root = t.testdir({ proc: { self: { cgroup: `${cgroup}\n`, mountinfo: `24 1 8:1 / / rw - ext4 /dev/sda1 rw\n${mountinfo}\n` } } })
  for (const [name, text] of Object.entries(files)) {
    const path = join(root, 'sys/fs/cgroup', name)
    mkdirSync(dirname(path), { recursive: true })
    writeFileSync(path, `${text}\n`)
  }
  return cgroupLimits(root)
}

t.test('v2: the page cache of a full container is available, and its shared memory is not', async t => {
  const limits = limitsOf(t, '0::/', V2_MOUNT, {
    'memory.max': 8 * GiB,
    'memory.high': 'max',
    'memory.current': 8 * GiB,
    'memory.stat': `anon ${GiB / 2}\nfile ${7.5 * GiB}\nshmem ${GiB / 2}\ninactive_file ${4 * GiB}\nactive_file ${3 * GiB}`,
    'cpu.max': '250000 100000'
  })
  t.same(limits, { memoryBytes: 8 * GiB, availableBytes: 7 * GiB, cpus: 2.5 })
})

t.test('v2: ancestors limit a process, and what its siblings use is not available', async t => {
  const limits = limitsOf(t, '0::/pods/pod:1/task', V2_MOUNT, {
    'pods/memory.max': 16 * GiB,
    'pods/memory.current': 15 * GiB,
    'pods/memory.stat': `inactive_file ${GiB}\nslab_reclaimable ${GiB}`,
    'pods/cpu.max': '25000 50000',
    'pods/pod:1/memory.max': 6 * GiB,
    'pods/pod:1/memory.current': GiB,
    'pods/pod:1/cpu.max': '400000 100000',
    'pods/pod:1/task/memory.max': 'max',
    'pods/pod:1/task/memory.current': GiB,
    'pods/pod:1/task/cpu.max': 'max 100000',
    'pods/other/memory.max': GiB
  })
  t.same(limits, { memoryBytes: 6 * GiB, availableBytes: 3 * GiB, cpus: 0.5 })
})

t.test('v2: memory.high is a limit, and nothing is available above it', async t => {
  const files = { 'unit/memory.max': 'max', 'unit/memory.high': GiB, 'unit/memory.current': 2 * GiB }
  t.same(limitsOf(t, '0::/unit', V2_MOUNT, files), { memoryBytes: GiB, availableBytes: 0, cpus: Infinity })
})

t.test('v1: a container has only its own subtree mounted, and a soft limit is not a limit', async t => {
  const own = '/system.slice/docker\\x2d1.scope'
  const limits = limitsOf(t, `5:cpuset:/\n4:memory:${own}\n3:cpu,cpuacct:${own}\n0::/`, v1Mounts(own.replace('\\', '\\134')), {
    'memory/memory.limit_in_bytes': 8 * GiB,
    'memory/memory.soft_limit_in_bytes': GiB,
    'memory/memory.usage_in_bytes': 8 * GiB,
    'memory/memory.stat': `inactive_file 0\nactive_file 0\ntotal_inactive_file ${5 * GiB}\ntotal_active_file ${2 * GiB}`,
    'cpu,cpuacct/cpu.cfs_quota_us': 300000,
    'cpu,cpuacct/cpu.cfs_period_us': 100000
  })
  t.same(limits, { memoryBytes: 8 * GiB, availableBytes: 7 * GiB, cpus: 3 })
})

t.test('v1: the limits of a Slurm job apply to its steps', async t => {
  const limits = limitsOf(t, '4:memory:/job/step\n3:cpu,cpuacct:/job/step', v1Mounts('/'), {
    'memory/job/memory.limit_in_bytes': 4 * GiB,
    'memory/job/memory.usage_in_bytes': 3 * GiB,
    'memory/job/step/memory.limit_in_bytes': V1_UNLIMITED,
    'memory/job/step/memory.usage_in_bytes': GiB,
    'cpu,cpuacct/job/cpu.cfs_quota_us': 200000,
    'cpu,cpuacct/job/cpu.cfs_period_us': 100000,
    'cpu,cpuacct/job/step/cpu.cfs_quota_us': -1,
    'cpu,cpuacct/job/step/cpu.cfs_period_us': 100000
  })
  t.same(limits, { memoryBytes: 4 * GiB, availableBytes: GiB, cpus: 2 })
})

t.test('v1: the limit of an ancestor that is not mounted applies', async t => {
  const limits = limitsOf(t, '4:memory:/pod/task', v1Mounts('/pod/task'), {
    'memory/memory.limit_in_bytes': V1_UNLIMITED,
    'memory/memory.usage_in_bytes': GiB,
    'memory/memory.stat': `hierarchical_memory_limit ${4 * GiB}`
  })
  t.same(limits, { memoryBytes: 4 * GiB, availableBytes: 3 * GiB, cpus: Infinity })
})

for (const [name, cgroup, mountinfo, files] of [
  ['a system without cgroups', '', '', {}],
  ['a cgroup without limits', '4:memory:/', v1Mounts('/'), { 'memory/memory.limit_in_bytes': V1_UNLIMITED }],
  ['a mount of another cgroup', '4:memory:/pod1', v1Mounts('/pod10'), { 'memory/memory.limit_in_bytes': GiB }],
  ['a cgroup outside the namespace', '0::/../other', V2_MOUNT, { 'memory.max': GiB }],
  ['an unreadable value', '0::/', V2_MOUNT, { 'memory.max': 'many', 'memory.current': '?', 'cpu.max': '100000 0' }]
]) {
  t.test(`${name} sets no limit`, async t => t.same(limitsOf(t, cgroup, mountinfo, files), UNLIMITED))
}

t.test("the limits on this machine are within the machine's own", async t => {
  t.ok(availableMemory() > 0 && availableMemory() <= memoryLimit() && memoryLimit() <= totalmem())
  t.ok(Number.isInteger(availableCores()) && availableCores() >= 1 && availableCores() <= availableParallelism())
})
