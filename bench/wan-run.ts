// Network namespaces that are joined by an emulated link. It needs root, iproute2 and a C compiler, but not netem.
import { execFileSync, spawn } from 'node:child_process'
import { once } from 'node:events'
import { existsSync } from 'node:fs'
import { join } from 'node:path'

export interface LinkedHost {
  address: string
  device: string
  /** The start of a command that runs on this host. */
  enter: string[]
}

export interface Link {
  hosts: number
  /** The rate at which each host can send. There is no limit if it is absent. */
  megabits?: number
  /** The delay in each direction. */
  delayMs: number
  /** The TCP congestion control. The default is the system's. */
  congestion?: string | undefined
}

const ip = (...args: string[]) => execFileSync('ip', args, { encoding: 'utf8' })

/** Runs `use` with hosts on such a link, and then deletes them. The emulator is compiled into the folder `scratch`. */
export async function withLink<T>(link: Link, scratch: string, use: (hosts: LinkedHost[]) => Promise<T>): Promise<T> {
  const program = join(scratch, 'wan-link')
  if (!existsSync(program)) execFileSync('cc', ['-O2', join(import.meta.dirname, 'wan-link.c'), '-o', program])
  const namespaces = Array.from({ length: link.hosts }, (_, i) => `gm-bench-${process.pid}-${i}`)
  for (const namespace of namespaces) ip('netns', 'add', namespace)
  const args = [link.hosts, link.megabits ?? 0, link.delayMs].map(String)
  const emulator = spawn('ip', ['netns', 'exec', namespaces[0]!, program, ...args], { stdio: ['pipe', 'pipe', 'inherit'] })
  const exited = once(emulator, 'exit')
  const remove = () => {
    for (const namespace of namespaces.splice(0)) ip('netns', 'delete', namespace)
  }
  const interrupt = () => process.exit(130)
  process.on('exit', remove).on('SIGINT', interrupt).on('SIGTERM', interrupt)
  try {
    await Promise.race([once(emulator.stdout, 'data'), exited])
    if (emulator.exitCode !== null) throw new Error(`the link emulator exited with ${emulator.exitCode}`)
    const hosts = namespaces.map((namespace, i): LinkedHost => {
      const [address, device] = [`10.78.0.${i + 1}`, `wire${i}`]
      if (i > 0) ip('-n', namespaces[0]!, 'link', 'set', device, 'netns', namespace)
      ip('-n', namespace, 'address', 'add', `${address}/24`, 'dev', device)
      // The long queue keeps the kernel from dropping packets while the emulator waits for a core.
      for (const name of ['lo', device]) ip('-n', namespace, 'link', 'set', name, 'txqueuelen', '10000', 'up')
      if (link.congestion) ip('-n', namespace, 'route', 'replace', '10.78.0.0/24', 'dev', device, 'congctl', link.congestion)
      return { address, device, enter: ['ip', 'netns', 'exec', namespace] }
    })
    return await use(hosts)
  } finally {
    emulator.kill()
    await exited
    process.off('exit', remove).off('SIGINT', interrupt).off('SIGTERM', interrupt)
    remove()
  }
}
