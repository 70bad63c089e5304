/**
 * Separate machines for tests and benchmarks, made of Linux namespaces. Each host has its own network interface, hostname, machine and boot
 * ids, /home, /tmp and /dev/shm, and runs commands as a user without privileges. No packet leaves the test. Creating them needs root,
 * iproute2 and nftables.
 *
 * @example
 * const network = new Network(t, { python })
 * const [a, b, c] = ['a', 'b', 'c'].map(name => network.addHost(name, { megabits: 1000 }))
 * await startMesh([a, b, c], ['--python'])
 * a.write({ 'project/train.py': script })
 * const job = a.start('mesh train train.py', { cwd: 'project' })
 * await job.waitFor(/epoch 1/)
 * b.powerOff()
 * t.equal((await job.ended).code, 0)
 * t.ok(existsSync(a.path('project/model.pt')))
 */
export type { Command, Result } from './command.ts'
export { HOME } from './disk.ts'
export type { CommandOptions, Host } from './host.ts'
export { withLink } from './long-link.ts'
export { Network, networkUnavailable } from './network.ts'
export { type HostNode, startMesh, startNode } from './nodes.ts'
