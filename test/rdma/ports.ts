import { execFileSync } from 'node:child_process'
import { setTimeout } from 'node:timers/promises'
import { tryRdmaPort } from '../../cli/doctor/rdma-link.ts'
import { findTrustedNetwork } from '../../training/platform/trusted-network.ts'
import { check } from './trainers.ts'

const run = (...commands: string[]) => execFileSync('sh', ['-ec', commands.join('\n')])

/** Checks the doctor's test link, and what gradmesh reads from the kernel about a bond and its VLAN. */
export async function ports(): Promise<void> {
  const problem = await tryRdmaPort('rxe0:1')
  check(problem === undefined, `the doctor's test link works${problem === undefined ? '' : `: ${problem}`}`)
  run(
    'ip link add member type dummy',
    'rdma link add rxe2 type rxe netdev member',
    'ip link add bond7 up type bond mode active-backup',
    'ip link set member master bond7',
    'ip link add link bond7 name bond7.5 up type vlan id 5',
    'ip address add 10.79.0.1/24 dev bond7',
    'ip address add 10.80.0.1/24 dev bond7.5'
  )
  // The kernel brings the links up and fills its table of GIDs in the background.
  await setTimeout(3000)
  for (const name of ['bond7', 'bond7.5']) {
    const adapters = findTrustedNetwork(name).env['NCCL_IB_HCA']
    check(adapters === '=rxe2:1', `--trusted-network ${name} gives NCCL_IB_HCA=${adapters}`)
  }
  run('rdma link delete rxe2', 'ip link delete bond7', 'ip link delete member')
}
