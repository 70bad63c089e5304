// Two network namespaces for `allreduce.ts --delays`. It needs root and iproute2, and a delay also needs vde-switch and vde-wirefilter,
// which work on kernels without netem.
import { type ChildProcess, execFileSync, spawn } from 'node:child_process'
import { once } from 'node:events'
import { existsSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout } from 'node:timers/promises'

export interface LinkedHost {
  namespace: string
  address: string
}

const ip = (...args: string[]) => execFileSync('ip', args, { encoding: 'utf8' })

/** Runs `use` with two hosts whose link delays each packet by `delayMs` in either direction, and then deletes them. */
export async function withLink<T>(delayMs: number, scratch: string, use: (hosts: LinkedHost[]) => Promise<T>): Promise<T> {
  const hosts = [1, 2].map(i => ({ namespace: `gm-bench-${process.pid}-${i}`, address: `10.78.0.${i}` }))
  const [first, second] = hosts.map(host => host.namespace) as [string, string]
  const helpers: ChildProcess[] = []
  async function start(ready: () => boolean, ...command: string[]): Promise<void> {
    // Both programs exit when their standard input closes, so they cannot outlive the benchmark.
    const helper = spawn('ip', ['netns', 'exec', first, ...command], { stdio: ['pipe', 'ignore', 'inherit'] })
    helpers.push(helper)
    while (!ready()) {
      if (helper.exitCode !== null) throw new Error(`${command[0]} did not start; run apt-get install vde-switch vde-wirefilter`)
      await setTimeout(20)
    }
  }
  for (const { namespace } of hosts) ip('netns', 'add', namespace)
  try {
    if (delayMs === 0) ip('-n', first, 'link', 'add', 'wire0', 'type', 'veth', 'peer', 'name', 'wire1')
    else {
      const hub = join(scratch, `hub-${delayMs}`)
      const exists = (device: string) => ip('-n', first, 'link').includes(device)
      await start(() => exists('wire0') && existsSync(join(hub, 'ctl')), 'vde_switch', '--hub', '--tap', 'wire0', '--sock', hub)
      await start(() => exists('wire1'), 'wirefilter', '-v', `${hub}:tap://wire1`, '-d', `${delayMs}`)
    }
    ip('-n', first, 'link', 'set', 'wire1', 'netns', second)
    for (const [i, { namespace, address }] of hosts.entries()) {
      ip('-n', namespace, 'address', 'add', `${address}/24`, 'dev', `wire${i}`)
      for (const device of ['lo', `wire${i}`]) ip('-n', namespace, 'link', 'set', device, 'up')
    }
    return await use(hosts)
  } finally {
    for (const helper of helpers.reverse()) if (helper.kill()) await once(helper, 'exit')
    for (const { namespace } of hosts) ip('netns', 'delete', namespace)
  }
}
