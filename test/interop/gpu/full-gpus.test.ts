// An unchanged Trainer script on two nodes whose emulated GPUs have no room for another copy of its gradients beyond DDP's.
import { execFile } from 'node:child_process'
import { cpSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { promisify } from 'node:util'
import t from 'tap'
import { relativeDistance } from '../../../cli/doctor/gpu-training.ts'
import { Network, networkUnavailable } from '../../hosts/index.ts'
import { Cluster, ended, until, Watch } from '../../processes/cluster.ts'
import { emulateGpus } from '../support/emulated-gpus.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip: noPython } = findPython('torch', 'transformers', 'accelerate')
const skip = noPython || networkUnavailable()
const GPUS = Number(process.env['GRADMESH_TEST_GPUS'] ?? 2)
/** For the copies of runs of small tensors. */
const ALLOWANCE_BYTES = 2 ** 19
const TIMEOUT_MS = 600_000
t.setTimeout(3 * TIMEOUT_MS)

t.test(`bfloat16 on two nodes of ${GPUS} GPUs ends like one process, through a power cut and a return`, { skip }, async t => {
  t.setTimeout(3 * TIMEOUT_MS)
  const network = new Network(t, { sharedDisk: true })
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  cpSync(new URL('../fixtures/full-gpus', import.meta.url), at('project'), { recursive: true })
  const machine = await emulateGpus(python, at('log'), GPUS)
  const pause = (seconds: number) => writeFileSync(at('slow'), String(seconds))
  pause(0)
  const alone = { cwd: at('project'), env: { ...process.env, ...machine.env, EMULATED_GPUS: '1', OMP_NUM_THREADS: '1' } }
  const { stdout } = await promisify(execFile)(python, ['train.py', at('slow'), at('alone')], alone)
  const [, peak, gradients] = /peak (\d+) gradients (\d+)/.exec(stdout)!.map(Number)
  // DDP adds one copy of the gradients to the memory of one process, as python/tests/test_ddp_budgets.py measures.
  const mebibytes = Math.ceil((peak + gradients + ALLOWANCE_BYTES) / 2 ** 20)
  const env = { ...machine.env, EMULATED_MIB: String(mebibytes) }
  const start = async (name: string, devices = ['--gpus', String(GPUS)]) => {
    const host = network.addHost(name)
    return { ...(await cluster.join(name, ['--python', python, ...devices], { ...host, env })), host }
  }
  const a = await start('a')
  const [b] = await Promise.all([start('b'), start('voter', ['--cpus', '0', '--gpus', '0'])])
  await cluster.members(2)

  pause(1)
  const flags = ['--node', at('a'), '--json', '--detach', '--log-every', '1', '--stages', '4', '--trainers', String(2 * GPUS)]
  const { child, output } = cluster.command(['train', 'train.py', ...flags, '--', at('slow'), at('trained')], {}, [
    'env',
    '-C',
    at('project')
  ])
  await ended(child)
  const job = /"job":"(\w+)"/.exec(output())?.[1]
  if (job === undefined) throw new Error(output())
  const watch = new Watch(a.client, job)
  const log = () => watch.events.flatMap(e => (e.type === 'log' ? e.message : [])).join('\n')
  const trouble = /out of .*memory|resynchronized|through the host/i
  await Promise.race([watch.over, until('four steps', () => watch.step() >= 4 || trouble.test(log()), TIMEOUT_MS)])
  if (watch.step() < 4) throw new Error(log())
  pause(6 * GPUS)
  network.drop(b.host)
  await b.kill()
  await start('c')
  const hasReturned = () => watch.generations().includes(GPUS) && watch.generations().at(-1) === 2 * GPUS
  await until('the return', hasReturned, TIMEOUT_MS)
  const returned = watch.step()
  pause(0)
  await watch.over

  t.comment(log())
  t.match(await a.client.job(job), { state: 'done' })
  t.ok(hasReturned() && watch.step() > returned + 1, `all trainers have taken the steps after ${returned}`)
  t.match(log(), `${GPUS} trainers sum their gradients through nccl, and each exchanges its slice`)
  t.notMatch(log(), trouble)
  t.equal(log().split(`pass --ranks ${2 * GPUS} `).length, 2, 'the advice on the global batch is given once')
  const costs = await machine.costs()
  t.comment(`${mebibytes} MiB for ${peak} + ${gradients} bytes: ${JSON.stringify(costs)}`)
  t.same(
    costs.flatMap(({ races }) => races),
    []
  )
  const [trained, expected] = ['trained', 'alone'].map(name => new Float32Array(Uint8Array.from(readFileSync(at(name))).buffer))
  const error = relativeDistance(trained, expected)
  t.ok(error < 0.1, `the change of the weights differs by ${error}`)
})
