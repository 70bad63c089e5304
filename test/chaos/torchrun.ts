// Runs the task and the schedule of kills.ts with torchrun's elastic restarts.
import { existsSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { findPython } from '../interop/programs.ts'
import { until } from '../processes/cluster.ts'
import { TIMEOUT_MS } from './fleet.ts'
import { type KillOptions, measureKills, TASK } from './kills.ts'
import { Progress } from './progress.ts'
import type { Testbed } from './testbed.ts'

const WORKER = fileURLToPath(new URL('./torchrun_worker.py', import.meta.url))
const STORE_PORT = 29400
/** With the defaults, a dead agent is dropped after 15 s, and a rendezvous waits 30 s for more agents. */
const TUNED = ['keep_alive_interval=1', 'keep_alive_max_attempt=3', 'last_call_timeout=5']

export async function runTorchrun(testbed: Testbed, options: KillOptions & { tuned: boolean }): Promise<string[]> {
  const python = findPython('torch')
  if (python.skip) throw new Error(python.skip)
  testbed.record({ rendezvous: options.tuned ? TUNED : 'defaults' })
  // A job does not survive the loss of its rendezvous store, so the store gets a host that is never killed.
  const hosts = Array.from({ length: TASK.nodes }, (_, i) => testbed.addHost(`host${i + 1}`))
  const store = testbed.addHost('store')
  const serve = `import signal, torch.distributed as d; s = d.TCPStore('${store.address}', ${STORE_PORT}, is_master=True); signal.pause()`
  testbed.spawn(store, [python.path, '-c', serve])

  const startAgent = (index: number) => {
    const host = hosts[index]!
    const flags = [
      `--nnodes=${TASK.nodes - 1}:${TASK.nodes}`,
      '--nproc-per-node=1',
      '--max-restarts=100000',
      '--rdzv-backend=c10d',
      '--rdzv-id=chaos',
      `--rdzv-endpoint=${store.address}:${STORE_PORT}`,
      `--rdzv-conf=${['is_host=0', ...(options.tuned ? TUNED : [])]}`,
      `--local-addr=${host.address}`
    ]
    // With a shared store, restarted workers can read the addresses that their predecessors left in it.
    const env = { GLOO_SOCKET_IFNAME: 'eth0', OMP_NUM_THREADS: '1', TORCH_DISABLE_SHARE_RDZV_TCP_STORE: '1' }
    const command = [python.path, '-m', 'torch.distributed.run', ...flags, WORKER, testbed.scratch, JSON.stringify(TASK)]
    testbed.spawn(host, command, env).once('exit', code => {
      if (code === null) return
      testbed.log(`the agent on ${host.name} ended by itself with ${code}, and is started again`)
      startAgent(index)
    })
  }
  for (const index of hosts.keys()) startAgent(index)

  const progress = new Progress()
  const progressFile = join(testbed.scratch, 'progress.json')
  let world = 0
  setInterval(() => {
    if (!existsSync(progressFile)) return
    const latest = JSON.parse(readFileSync(progressFile, 'utf8'))
    world = latest.world
    progress.add(testbed.now(), latest.step)
  }, 250).unref()
  const trainsOnAll = async () => {
    const { step } = progress
    await until(`${TASK.nodes} workers to train`, () => world === TASK.nodes && progress.step > step + 10, TIMEOUT_MS)
  }
  await trainsOnAll()
  await measureKills(testbed, options, progress, async index => {
    testbed.signal(hosts[index]!, 'SIGKILL')
    startAgent(index)
  })
  // Without this, a broken setup could pass for a goodput of zero.
  const end = testbed.now()
  await trainsOnAll()
  testbed.log(`all workers train ${(testbed.now() - end).toFixed(1)} s after the last interval`)
  return []
}
