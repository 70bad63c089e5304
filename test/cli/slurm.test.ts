import t from 'tap'
import { deviceOptions, taskDevices } from '../../cli/slurm/devices.ts'
import { countAt, firstHosts } from '../../cli/slurm/host-list.ts'
import { InUseError } from '../../common/index.ts'
import type { StartNodeOptions } from '../../node/service-types.ts'
import { FakeNode } from './fake-node.ts'
import { TestWorld } from './world.ts'

t.test("Slurm's host lists and task counts are expanded", async t => {
  t.same(firstHosts('gpu[008-010,20],login', 9), ['gpu008', 'gpu009', 'gpu010', 'gpu20', 'login'])
  t.same(firstHosts('r[1-2]n[9-10]-ib', 9), ['r1n9-ib', 'r1n10-ib', 'r2n9-ib', 'r2n10-ib'])
  t.same(firstHosts('n[1-999999999999]', 2), ['n1', 'n2'])
  for (const list of ['', 'n[1-', 'n[a]', 'a,,b']) t.throws(() => firstHosts(list, 3), /cannot read Slurm's host list/)
  t.same(
    [0, 2, 3, 4].map(index => countAt('2(x3),1', index)),
    [2, 2, 1, undefined]
  )
})

t.test('a task takes its share of the allocated devices, unless flags say otherwise', async t => {
  const host = { SLURM_CPUS_ON_NODE: '16', SLURM_STEP_TASKS_PER_NODE: '1,2', SLURM_NODEID: '1', SLURM_LOCALID: '1' }
  const gpus = { ...host, SLURM_GPUS_ON_NODE: '4', CUDA_VISIBLE_DEVICES: '4,5,6,7' }
  t.same(taskDevices(gpus), { cores: 8, gpus: ['5', '7'], hostHasGpus: true })
  t.same(taskDevices({ ...gpus, SLURM_GPUS_ON_NODE: '1', CUDA_VISIBLE_DEVICES: '0', SLURM_GPUS_PER_TASK: '1' })?.gpus, ['0'])
  t.equal(taskDevices({}), undefined)
  for (const [env, flags, expected] of [
    [host, {}, { gpus: 0, cpus: 1, threads: 8 }],
    [{ ...host, SLURM_CPUS_PER_TASK: '6', CUDA_VISIBLE_DEVICES: 'NoDevFiles' }, { threads: 2 }, { gpus: 0, cpus: 3, threads: 2 }],
    [gpus, {}, { gpus: 2, cpus: 0, threads: undefined }],
    [gpus, { gpus: 0 }, { gpus: 0, cpus: 1, threads: 8 }],
    [gpus, { cpus: 3 }, { gpus: undefined, cpus: 3, threads: undefined }]
  ] as const) {
    t.strictSame(deviceOptions(flags, taskDevices(env)!), expected)
  }
})

t.test('a node in a Slurm job derives its port, peers and folder from the job, and keeps what flags specify', async t => {
  /** Starts a node while the job's first port is in use, and stops it with two SIGTERMs. */
  async function start(...args: string[]): Promise<StartNodeOptions | undefined> {
    const world = new TestWorld()
    t.teardown(() => world.close())
    Object.assign(world.env, { SLURM_JOB_ID: '3002', SLURM_JOB_NODELIST: '127.0.0.[1-9]', SLURMD_NODENAME: 'n1', SLURM_RESTART_COUNT: '1' })
    let seen: StartNodeOptions | undefined
    world.startNode = async options => {
      if (options.listen?.[0].endsWith('/20008')) throw new InUseError(`the address ${options.listen[0]} is in use`)
      seen = options
      return new FakeNode({ stateDir: world.folder })
    }
    const done = world.mesh('join', ...args)
    await world.stdout.shows('invite')
    for (const _ of args.includes('--no-slurm') ? [1] : [1, 2]) world.interrupt('SIGTERM')
    t.equal(await done, 0)
    return seen
  }
  const peers = (...ports: number[]) => [1, 2, 3].flatMap(host => ports.map(port => `/ip4/127.0.0.${host}/tcp/${port}`))
  const listen = '/ip4/0.0.0.0/tcp/4001'
  t.hasStrict(await start('--key', 'k'), {
    listen: ['/ip4/0.0.0.0/tcp/20009'],
    peers: peers(20008, 20009, 20010, 20011),
    stateName: 'slurm-3002-n1-r1'
  })
  t.hasStrict(await start('--key', 'k', '--listen', listen), { listen: [listen], peers: peers(4001) })
  for (const args of [[], ['--key', 'k', '--no-slurm']]) {
    t.hasStrict(await start(...args), { listen: undefined, peers: undefined, stateName: undefined })
  }
})
