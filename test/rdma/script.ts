import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { copyFileSync, mkdtempSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { setTimeout } from 'node:timers/promises'
import { check, removeDevice } from './trainers.ts'

/** Runs train.py with `mesh train` on two trainers that may not share memory, and removes their RDMA device in the middle of a step. */
export async function script(python: string): Promise<void> {
  const cwd = mkdtempSync(join(tmpdir(), 'project-'))
  copyFileSync('test/rdma/train.py', join(cwd, 'train.py'))
  let output = ''
  function mesh(...args: string[]) {
    const child = spawn(process.execPath, [resolve('cli/launcher.mjs'), ...args], { cwd, env: { ...process.env, OMP_NUM_THREADS: '1' } })
    for (const stream of [child.stdout, child.stderr]) stream.on('data', piece => (output += piece)).pipe(process.stdout)
    async function prints(text: string): Promise<void> {
      for (; !output.includes(text); await setTimeout(200)) {
        if (child.exitCode !== null) throw new Error(`mesh ${args[0]} ended before it printed '${text}'`)
      }
    }
    return { child, prints, closed: once(child, 'close') }
  }

  const node = mesh('join', '--cpus', '2', '--python', python, '--fabric', 'rdma,stream', '--listen', '/ip4/127.0.0.1/tcp/0', '--no-mdns')
  await node.prints('join from elsewhere')
  const job = mesh('train', 'train.py', '--trainers', '2', '--wait')
  await job.prints('ready for the cut')
  check(output.includes('allreduce runs natively over RDMA'), 'the first steps are summed natively over RDMA')
  removeDevice()
  const [code] = await job.closed
  check(code === 0, `mesh train ended with ${code}`)
  check(output.includes('allreduce runs natively over encrypted data connections'), 'the others are summed natively over TCP')
  const distance = Number(/distance (\S+)/.exec(output)?.[1])
  check(distance < 1e-6, `the weights differ from a plain loop's by ${distance}`)
  node.child.kill()
  await node.closed
}
