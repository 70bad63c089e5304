// starts processes
// Runs programs in a mount namespace in which /sys/fs/cgroup holds the files of a container with 1 GiB of memory and one core. The page
// cache has filled the memory, and half of it can be reclaimed. The files only describe limits: the machine's cgroups are not changed.
import { execFileSync, spawnSync } from 'node:child_process'
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { arenasAvailable } from '../../../native/index.ts'

const GiB = 2 ** 30
const root = join(import.meta.dirname, '../../..')

function whyUnavailable(): string | false {
  if (spawnSync('unshare', ['--mount', 'mount', '--bind', root, '/sys/fs/cgroup']).status !== 0) return 'this test needs a mount namespace'
  if (!/ \/sys\/fs\/cgroup\S* .* - cgroup/.test(readFileSync('/proc/self/mountinfo', 'utf8'))) return 'no cgroups are mounted'
  return !arenasAvailable && 'the addon is not built'
}
const skip = whyUnavailable()

function runInContainer(t: Test, ...args: string[]): string {
  const cpu = { 'cpu.cfs_quota_us': '100000', 'cpu.cfs_period_us': '100000' }
  // The tree has the files of both versions, because the kernel decides which one a process is in.
  const tree = t.testdir({
    'memory.max': `${GiB}`,
    'memory.current': `${GiB}`,
    'memory.stat': `inactive_file ${GiB / 2}`,
    'cpu.max': '100000 100000',
    memory: {
      'memory.limit_in_bytes': `${GiB}`,
      'memory.usage_in_bytes': `${GiB}`,
      'memory.stat': `total_inactive_file ${GiB / 2}`
    },
    cpu,
    'cpu,cpuacct': { ...cpu }
  })
  const command = ['--mount', 'sh', '-c', 'mount --bind "$0" /sys/fs/cgroup && exec "$@"', tree, process.execPath, ...args]
  return execFileSync('unshare', command, { cwd: root, encoding: 'utf8', timeout: 240_000 })
}

t.test("arenas, devices and placement follow the container's limits", { skip }, async t => {
  const program = `
    import { createArena } from './native/index.ts'
    import { findDevices } from './mesh/capabilities/index.ts'
    import { LeaseTable } from './actors/placement/lease-table.ts'
    import { embeddedDevices } from './node/embedded-devices.ts'
    const allocate = bytes => { try { return createArena(bytes).bytes >= bytes } catch (error) { return error.name } }
    const find = options => findDevices({ ...options, probe: async () => ['cpu'] })
    const slots = await embeddedDevices({ trainers: 'all', device: 'cpu' }, find)
    console.log(JSON.stringify({
      small: allocate(2 ** 24),
      large: allocate(0.75 * 2 ** 30),
      slots: slots.map(slot => slot.memory),
      placement: new LeaseTable({ devices: () => [] }).memory
    }))`
  const result = JSON.parse(runInContainer(t, '--input-type=module', '--eval', program))
  t.same(result, { small: true, large: 'TooLargeError', slots: [GiB], placement: GiB / 2 })
})

t.test("mesh doctor names the container's limits", { skip }, async t => {
  const program = "import { checkLimits } from './cli/doctor/limits.ts'; console.log(JSON.stringify(await checkLimits()))"
  t.match(JSON.parse(runInContainer(t, '--input-type=module', '--eval', program)), [
    { check: 'memory', message: /^53\d(\.\d)? MB available of 1\.1 GB \(cgroup limit\)$/ },
    { check: 'cores', message: '1 usable (cgroup quota of 1)' }
  ])
})
