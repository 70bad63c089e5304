// starts processes
import { execFileSync, spawnSync } from 'node:child_process'
import { readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { numaPlaces } from '../../../mesh/capabilities/numa.ts'

const buses = { '1a': '0', '3b': '0', '8c': '1', af: '1', ff: '-1' }
const root = t.testdir({
  proc: { self: {} },
  sys: {
    devices: { system: { node: { node0: { cpulist: '0-1,4-5\n' }, node1: { cpulist: '2-3,6-7\n' }, online: '0-1\n' } } },
    bus: { pci: { devices: Object.fromEntries(Object.entries(buses).map(([bus, node]) => [`0000:${bus}:00.0`, { numa_node: node }])) } }
  }
})
const command = join(root, 'nvidia-smi')
const rows = Object.keys(buses).map(bus => `00000000:${bus.toUpperCase()}:00.0, GPU-${bus}`)
writeFileSync(command, `#!/bin/sh\n[ "$1" = --query-gpu=pci.bus_id,uuid ] && echo '${rows.join('\n')}'\n`, { mode: 0o755 })

async function placesOf(gpus: string, allowed = '0-7', env = {}): Promise<string[]> {
  writeFileSync(join(root, 'proc/self/status'), `Cpus_allowed:\tff\nCpus_allowed_list:\t${allowed}\nMems_allowed_list:\t0-1\n`)
  const devices = gpus.split(' ').map(bus => ({ kind: 'gpu' as const, uuid: `GPU-${bus}` }))
  return Array.from((await numaPlaces(devices, { root, command, env })).values(), ({ node, cores }) => `${node}: ${cores ?? 'unbound'}`)
}

t.test("a trainer gets the cores of its GPU's socket, unless those are less than its share", async t => {
  t.same(await placesOf('1a 3b 8c af'), ['0: 0,1,4,5', '0: 0,1,4,5', '1: 2,3,6,7', '1: 2,3,6,7'])
  t.same(await placesOf('1a 3b'), ['0: unbound', '0: unbound'])
  t.same(await placesOf('1a 8c', '1,6'), ['0: 1', '1: 6'], 'only the cores that the node may use count')
  t.same(await placesOf('8c', '0-1'), ['1: unbound'])
  t.same(await placesOf('1a 8c', '0-7', { GRADMESH_NUMA_BINDING: '0' }), ['0: unbound', '1: unbound'])
  t.same(await placesOf('ff unlisted'), [])
})

t.test(
  'binding applies to all threads, and to later children',
  { skip: spawnSync('taskset', ['-V']).status !== 0 && 'no taskset' },
  async t => {
    const core = /Cpus_allowed_list:\s*(\d+)/.exec(readFileSync('/proc/self/status', 'utf8'))![1]
    const program = `
    const { bindToPlace } = await import('${new URL('../../../mesh/capabilities/numa.ts', import.meta.url)}')
    await bindToPlace({ node: 0, cores: [${core}] }, { info() {}, warn: console.log })
    const { execSync } = await import('node:child_process')
    execSync('grep -h Cpus_allowed_list /proc/self/status /proc/$PPID/task/*/status | sort -u', { stdio: 'inherit' })`
    t.equal(execFileSync(process.execPath, ['--input-type=module', '-e', program], { encoding: 'utf8' }), `Cpus_allowed_list:\t${core}\n`)
  }
)
